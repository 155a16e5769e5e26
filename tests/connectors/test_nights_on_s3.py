"""`palm job` loads S3 night after night on real processes, and is killed while it publishes and deletes files."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from tempfile import mkdtemp

import pytest

from tests.connectors import night_servers
from tests.connectors.night_folders import Lake, encode_orders
from tests.connectors.night_servers import FAILS, NAMES, SOLD, Order
from tests.connectors.test_failing_requests import Store, running_store  # noqa: F401  # a fixture
from tests.support.cluster import Cluster, Running, cluster

TEA, SLASH, PERCENT = map(NAMES.index, ["tea", "../x", "%20"])
FOREIGN = "lake/name=tea/20261230-001.parquet"


@pytest.fixture(scope="module")
def real(running_store: Store) -> Iterator[Cluster]:  # noqa: F811  # the fixture
    credentials = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b", "AWS_EC2_METADATA_DISABLED": "true"}
    with pytest.MonkeyPatch.context() as patch:
        for name, value in (credentials | {"AWS_ENDPOINT_URL": running_store.url}).items():
            patch.setenv(name, value)
        with cluster() as made:
            options = ["--allow-files", "s3://ordinary/", "--allow-files", "s3://direct/"]
            made.serve(*options, script=f"{night_servers.__file__}:Shop")
            yield made


class Bucket:
    """Runs jobs of one kind into the folder `lake` of a new bucket."""

    def __init__(self, real: Cluster, store: Store, kind: str, folder: Path) -> None:
        self.real, self.store, self.kind, self.folder = real, store, kind, folder
        store.bucket = kind
        store.admin.create_bucket(Bucket=kind)

    def upload(self, key: str, *orders: Order) -> None:
        self.store.put(key, encode_orders(orders, ".csv"))

    def start(self, name: str, folder: str, *flags: str) -> Running:
        return self.real.start(
            *("job", "shop.flat", "--name", name, "--header", f"writer={name}", "--journal", f"{self.folder}/jobs.db"),
            *("--in", f"s3://{self.kind}/{folder}/*.csv", "--out", f"s3://{self.kind}/lake/{{id}}.parquet"),
            *("--partition-by", "name", *flags, *["--direct"] * (self.kind == "direct")),
        )

    def run(self, *arguments: str, exit_code: int = 0) -> str:
        job = self.start(*arguments)
        assert job.wait(120) == exit_code, job.output
        return job.output

    def run_until(self, method: str, *arguments: str) -> None:
        """Kill the job when it asks for the second time to change a visible file with this HTTP method.

        Bulk deletes are refused meanwhile, so that the job can be killed between two deletions.
        """
        requests = []

        def refusal(request):
            if "delete" in request.args:
                return 403
            if request.method == method and "/lake/name" in request.path:
                requests.append(request)
            if request in requests[1:]:
                job.kill()
                return 403
            return None

        self.store.refusal = refusal
        job = self.start(*arguments)
        exit_code = job.wait(120)
        self.store.refusal = lambda request: None
        assert exit_code and len(requests) > 1, job.output

    def rows(self) -> list[tuple[str, int, str]]:
        """Return what DuckDB reads from a copy of the folder. Its extension for S3 would need a download."""
        copy = Path(mkdtemp(dir=self.folder))
        for key, content in self.store.contents("lake/").items():
            if key != FOREIGN:
                (copy / key).parent.mkdir(parents=True, exist_ok=True)
                (copy / key).write_bytes(content)
        return sorted(Lake(copy / "lake", ".parquet", ["name"]).query().elements())


@pytest.mark.parametrize("kind", ["ordinary", "direct"])
def test_nightly_load_with_kills_and_a_corrected_partition(real, running_store, kind, tmp_path) -> None:  # noqa: F811  # the fixture
    bucket, nightly = Bucket(real, running_store, kind, tmp_path), ("nightly", "in", "--incremental")
    reload = "reload", "in", "--replace"
    bucket.upload("in/m.csv", Order(1, TEA, SOLD), Order(2, SLASH, SOLD), Order(3, PERCENT, SOLD))
    bucket.run("old", "in")
    running_store.put(FOREIGN, b"a user's own file")
    old = [("old", 1, "tea"), ("old", 2, "../x"), ("old", 3, "%20")]
    loaded = [("reload", id, name) for _, id, name in old]

    bucket.run_until("PUT", *reload)
    assert set(old) <= set(bucket.rows())
    bucket.run_until("DELETE", *reload)
    assert set(loaded) <= set(bucket.rows())
    bucket.run(*reload)
    assert "skipping input" in bucket.run(*nightly)
    assert bucket.rows() == loaded

    bucket.upload("fix/tea.csv", Order(4, TEA, SOLD))
    bucket.run("fix", "fix", "--replace")
    bucket.upload("in/a.csv", Order(5, TEA, SOLD), Order(6, TEA, FAILS))
    assert "order 6 is unlucky" in bucket.run(*nightly, exit_code=1)
    bucket.run(*nightly)  # the failure is not new any more
    assert bucket.rows() == [("fix", 4, "tea"), ("nightly", 5, "tea"), *loaded[1:]]
    assert FOREIGN in running_store.contents("lake/") and not running_store.contents("lake/.")
