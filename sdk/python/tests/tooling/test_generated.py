import runpy
import shutil

from google.protobuf.descriptor_pb2 import FileDescriptorSet

from support import ROOT

TOOL = runpy.run_path(ROOT / "sdk/python/tools/generate.py")


def test_the_generated_files_match_the_protos():
    stale = "run sdk/python/check --generate"
    generated, package = TOOL["generate"](), TOOL["PACKAGE"]
    committed = FileDescriptorSet.FromString((package / "descriptors.binpb").read_bytes())
    assert (committed == FileDescriptorSet.FromString(generated["descriptors.binpb"])) is True, stale
    assert ((package / "proto.pyi").read_bytes() == generated["proto.pyi"]) is True, stale


def test_only_changes_outside_comments_matter(tmp_path):
    root = shutil.copytree(ROOT / "proto", tmp_path / "proto")
    worker = root / "wharf/v1/worker.proto"
    worker.write_text("// A comment.\n" + worker.read_text())
    assert TOOL["generate"](root) == TOOL["generate"]()
    worker.write_text(worker.read_text().replace("message Ping {}", "message Ping { bool new = 1; }"))
    assert TOOL["generate"](root) != TOOL["generate"]()
