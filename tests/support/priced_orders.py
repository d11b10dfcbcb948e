"""An API function before and after the release in which an order's total changes from euros to cents."""


def send_euros(event, client):
    client.post("entries", json={"type": event.type, "order": event.entity[1], "euros": event.data["total"]})


def send_cents(event, client):
    client.post("entries", json={"type": event.type, "order": event.entity[1], "euros": event.data["total"] // 100})
