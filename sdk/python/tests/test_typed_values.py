"""The SDK reads rates and sizes like the CLI and the console."""

import json

import pytest

from support import ROOT
from wharf._units import parse_rate, parse_size

TABLE = json.loads((ROOT / "tests/fixtures/typed-values.json").read_text())


def parsed(parse, text):
    try:
        return parse(text)
    except ValueError:
        return None


def test_sizes():
    for row in TABLE["sizes"]:
        assert parsed(parse_size, row["text"]) == row.get("bytes"), row


def test_rates():
    for row in TABLE["rates"]:
        expected = None if "refused" in row else {"count": row["count"], "period": row["period_ms"] / 1000}
        assert parsed(parse_rate, row["text"]) == expected, row


def test_durations_as_the_period_of_a_rate():
    for row in TABLE["durations"]:
        if row["text"] != "s":  # A rate may omit the number.
            expected = {"count": 1, "period": pytest.approx(row["ms"] / 1000)} if row.get("ms") else None
            assert parsed(parse_rate, f"1/{row['text']}") == expected, row


def test_the_warnings_of_the_server_are_logged(wharf_client, caplog):
    wharf_client.create_queue("q")
    wharf_client.create_schedule("s", "q", cron="*/90 * * * *")
    wharf_client.create_route("r", "q", regex="bills.>")
    wharf_client.subscribe(regex="mail.>").close()
    for value in ("*/90", "bills.>", "mail.>"):
        assert sum(value in message for message in caplog.messages) == 1, caplog.text
