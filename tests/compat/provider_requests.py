"""Print the idempotency token and the hash of the request body for sample emails. It runs against any release."""

import json
import sys
from hashlib import sha256
from uuid import UUID

from outbox_mail.mail.providers.registry import provider_from_url
from outbox_mail.testing import conformance

# 0.1.0 and 0.2.0 have the second name.
build_email = getattr(conformance, "build_email", None) or conformance.a_mail
results = []
for url, row in json.load(sys.stdin):
    request = provider_from_url(url).request(build_email(id=UUID(int=1), **row))
    token = request.headers.get("Idempotency-Key") or json.loads(request.body)["headers"]["idempotencyKey"]
    results.append({"token": token, "body": sha256(request.body).hexdigest()})
sys.stdout.write(json.dumps(results))
