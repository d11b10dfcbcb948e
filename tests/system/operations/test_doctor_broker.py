"""``doctor`` probes Redis servers that need a configuration of their own."""

from pathlib import Path
from urllib.parse import urlsplit

import pytest

from outbox_mail.embedded import RedisServer
from outbox_mail.operations.doctor import Severity, broker_checks
from outbox_mail.operations.doctor.broker import probe_broker
from outbox_mail.settings import load_settings
from outbox_mail.testing.waiting import wait_until


def test_unwritable_broker_is_a_problem(database_url: str, tmp_path: Path) -> None:
    with RedisServer(tmp_path / "redis") as server:
        there = load_settings(database_url=database_url, broker_url=server.url)

        def expect_problem(advice: str) -> str:
            check = broker_checks.check_broker(there)
            assert check.level is Severity.PROBLEM
            assert advice in check.advice
            return check.found

        server.command("REPLICAOF", "127.0.0.1", "1")
        assert "READONLY" in expect_problem("REPLICAOF NO ONE")
        server.command("REPLICAOF", "NO", "ONE")

        server.command("CONFIG", "SET", "maxmemory", "1")
        assert "OOM" in expect_problem("maxmemory")
        server.command("CONFIG", "SET", "maxmemory", "0")

        server.command("CONFIG", "SET", "min-replicas-to-write", "1")
        assert "NOREPLICAS" in expect_problem("min-replicas-to-write")
        server.command("CONFIG", "SET", "min-replicas-to-write", "0")

        assert broker_checks.check_broker(there).level is Severity.OK


def test_snapshot_failure_is_a_problem(database_url: str, tmp_path: Path) -> None:
    with RedisServer(tmp_path / "redis", settings={"save": "3600 1", "dbfilename": "dump.rdb"}) as server:
        # File permissions would not work here, because root ignores them.
        (tmp_path / "redis/data/dump.rdb/full").mkdir(parents=True)
        server.command("BGSAVE")
        there = load_settings(database_url=database_url, broker_url=server.url)
        check = wait_until(lambda: (found := broker_checks.check_broker(there)).level is not Severity.OK and found)
        assert "MISCONF" in check.found
        assert "CONFIG SET save" in check.advice

        server.command("CONFIG", "SET", "save", "")

        assert broker_checks.check_broker(there).level is Severity.OK


def test_service_without_brpop_is_a_problem(database_url: str, tmp_path: Path) -> None:
    with RedisServer(tmp_path / "redis", settings={"rename-command BRPOP": "OTHER"}) as server:
        check = broker_checks.check_broker(load_settings(database_url=database_url, broker_url=server.url))

    assert check.level == Severity.PROBLEM
    assert "BRPOP" in check.found
    assert "sharded" in check.advice


def test_a_broker_on_a_unix_socket_is_probed(tmp_path_factory: pytest.TempPathFactory) -> None:
    folder = tmp_path_factory.mktemp("unix")
    with RedisServer(folder / "redis", settings={"unixsocket": str(folder / "s")}) as server:
        url = f"redis+socket://:{urlsplit(server.url).password}@{folder}/s"
        assert probe_broker(url, 30) == "noeviction"
        with pytest.raises(ValueError, match="SELECT"):
            probe_broker(f"{url}?virtual_host=99", 30)
