"""Each connector's package can be the first that a program imports, as it is when a connector is unpickled."""

import subprocess
import sys

import pytest


@pytest.mark.parametrize("package", ["files", "kafka", "sql"])
def test_package_imports_by_itself(package: str) -> None:
    subprocess.run([sys.executable, "-c", f"import palm.connectors.{package}"], check=True)
