"""`palm check` skips a live generator, which may never end, and says so."""

FEED = """
import palm

class Feed(palm.RegisteredServer):
    @palm.rpc(live=True)
    async def ticks(self):
        while True:
            yield 1
"""
ECHO = """
    def echo(self, text: str) -> str:
        return text
"""


def test_live_function_is_skipped_and_the_others_are_checked(check, tmp_path):
    (tmp_path / "feed.py").write_text(FEED + ECHO)

    done = check("feed.py", "--require-all", "--only-required")

    assert done.returncode == 0, done.stdout + done.stderr
    assert "not checked: ticks: it has live=True, and is skipped" in done.stdout
    assert "Checked 1 of 2 functions" in done.stdout


def test_server_with_only_live_functions_has_nothing_checked(check, tmp_path):
    (tmp_path / "feed.py").write_text(FEED)

    done = check("feed.py", "--json")

    assert (done.report["checked"], list(done.report["not_checked"])) == ([], ["ticks"])
    assert done.returncode != 0
