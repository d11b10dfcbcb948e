"""The query options of the broker URL."""

import pytest

from outbox_mail.config.broker_url import BrokerUrl, parse_broker_url
from outbox_mail.errors import ConfigurationError
from outbox_mail.settings import load_settings


def test_options_on_the_last_sentinel_apply_to_all() -> None:
    assert parse_broker_url("sentinel://a/1;sentinel://b/1?ssl_ca_certs=%2Fca.pem&connect_timeout=2") == BrokerUrl(
        "sentinel://a/1;sentinel://b/1",
        {"socket_connect_timeout": 2},
        {"ssl_ca_certs": "/ca.pem", "ssl_cert_reqs": "required", "ssl_check_hostname": True},
    )


def test_unix_socket_keeps_its_database() -> None:
    assert parse_broker_url("redis+socket:///s?socket_keepalive=False&virtual_host=3") == BrokerUrl(
        "redis+socket:///s?virtual_host=3", {"socket_keepalive": False}, {}
    )


@pytest.mark.parametrize(
    "option",
    [
        "socket_timeout=5s",
        "socket_timeout=0",
        "connect_timeout=nan",
        "socket_keepalive=hunter2",
        "ssl_cert_reqs=require",
        "ssl_ca_cert=/ca.pem",
        "client_name=a+b",
        "retry_on_timeout=true",
        "token=hunter2",
        "db=3",
        "ssl=hunter2",
        "login_method=PLAIN",
        "ssl_check_hostname=hunter2",
    ],
)
def test_invalid_option_is_refused_and_named_without_its_value(option: str) -> None:
    with pytest.raises(
        ConfigurationError, match=rf"OUTBOX_MAIL_BROKER_URL.*option {option.partition('=')[0]}\b"
    ) as error:
        load_settings(database_url="postgresql://u@127.0.0.1/x", broker_url=f"redis://127.0.0.1/0?{option}")

    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize("option", ["ssl=true", "ssl_cert_reqs=CERT_REQUIRED", "ssl_check_hostname=1"])
def test_any_tls_option_enables_verified_tls(option: str) -> None:
    broker = parse_broker_url(f"redis://127.0.0.1/0?{option}")
    assert broker.tls_options == {"ssl_cert_reqs": "required", "ssl_check_hostname": True}
    assert broker.connection_options == {}


def test_tls_can_be_declined() -> None:
    assert parse_broker_url("redis://127.0.0.1/0?ssl=False") == BrokerUrl("redis://127.0.0.1/0", {}, {})


def test_unix_socket_refuses_tls_options() -> None:
    with pytest.raises(ValueError, match="Unix socket"):
        parse_broker_url("redis+socket:///s?ssl_cert_reqs=none")


@pytest.mark.parametrize("password", ["1?hunter=x", "1?hunter"])
def test_unencoded_password_is_not_shown(password: str) -> None:
    with pytest.raises(ValueError, match="unsupported option") as error:
        parse_broker_url(f"redis://:{password}@127.0.0.1/0?socket_timeout=1")

    assert "hunter" not in str(error.value)
