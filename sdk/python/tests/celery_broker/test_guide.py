"""Runs the examples in docs/guides/celery.md."""

import re
import shlex

from support import ROOT, SOON, until

GUIDE = (ROOT / "docs/guides/celery.md").read_text()
SCHEDULE, GROUP, APPLICATION, CALL = re.findall(r"```python\n(.*?)```", GUIDE, re.S)
LIMIT, _ = (shlex.split(block)[1:] for block in re.findall(r"```sh\n(.*?)```", GUIDE, re.S))
SUBMIT = shlex.split("submit celery --kind shop.add --content-type application/vnd.wharf.celery+json")
QUEUES = "celery", "celery.beat.shop"


def test_the_examples(program, wharf_node, wharf_client, tmp_path):
    (tmp_path / "shop.py").write_text(APPLICATION.replace("127.0.0.1:7411", wharf_node.addr) + SCHEDULE)
    program("from shop import app; app.worker_main(['worker', '-c1', '--without-mingle'])", wharf_node.addr)
    until(lambda: sum(each.stats.workers for each in wharf_client.list_queues() if each.name in QUEUES) == 2)
    until(lambda: "hourly-sum" in wharf_node.run("get", "celery.beat.shop", "lock", "-o", "json"))
    wharf_node.run(*LIMIT)
    caller = program(CALL + GROUP, wharf_node.addr)
    assert caller.wait() == 0
    assert caller.output == "5\n"
    wharf_node.run(*SUBMIT, "--payload", '{"args": [2, 3]}')
    packages = [wharf_client.wait("celery", each.id, timeout=SOON) for each in wharf_client.list_packages("celery")]
    assert {each.state for each in packages} == {"COMPLETED"}
    assert [each.group for each in packages if each.group] == ["account-7"]
    assert sum(each.content_type.endswith("celery+json") for each in packages) == 1
