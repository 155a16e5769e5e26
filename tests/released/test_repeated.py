"""A release's test file is left out only if a later tree has the same test."""

import pytest

from tests.released.repeated import repeated_files

TREE = {
    "tests/conftest.py": "",
    "tests/support/cluster.py": "from tests.support import ports",
    "tests/support/ports.py": "",
    "tests/client/test_calls.py": "from tests.support.cluster import start",
    "tests/client/test_jobs.py": "",
    "tests/client/test_guide.py": "PAGE = ROOT / 'docs/clients.md'",
    "tests/gateway/test_http.py": "import tests.client.test_jobs",
    "tests/gateway/stubs/shop.proto": "",
}


def write_tree(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize(
    ("changed", "repeated"),
    [
        ("tests/client/test_new.py", ["test_calls", "test_jobs", "test_http"]),
        ("tests/client/test_jobs.py", ["test_calls"]),
        ("tests/support/ports.py", ["test_jobs", "test_http"]),
        ("tests/gateway/stubs/shop.proto", ["test_calls", "test_jobs"]),
        ("tests/conftest.py", []),
    ],
)
def test_file_is_repeated_unless_it_may_depend_on_a_change(tmp_path, changed, is_deleted, repeated):
    earlier = write_tree(tmp_path / "earlier", TREE)
    later = write_tree(tmp_path / "later", TREE | {changed: "CHANGED = True"})
    if is_deleted:
        (later / changed).unlink()
    assert [file.stem for file in repeated_files(earlier, later)] == repeated
