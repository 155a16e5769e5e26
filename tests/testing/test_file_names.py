"""Reports name a file with as many folders as tell it from the user's other files."""

import sys
from types import ModuleType

from palm.sim.timeline.explain import location
from palm.sim.user_code.origin import SourceLine

FILES = {
    "blog/models/essay.py": "models/essay.py",
    "blog/v1/routes/essay.py": "v1/routes/essay.py",
    "blog/v2/routes/essay.py": "v2/routes/essay.py",
    "blog/essay.py": "blog/essay.py",
    "blog/routes/essayist.py": "essayist.py",
    "site-packages/library/essayist.py": "essayist.py",
}


def test_files_with_one_name_are_told_apart(monkeypatch):
    for number, file in enumerate(FILES):
        module = ModuleType(f"essay{number}")
        module.__file__ = f"/project/{file}"
        monkeypatch.setitem(sys.modules, module.__name__, module)
    for file, name in FILES.items():
        assert location(SourceLine(f"/project/{file}", 7)) == f"{name}:7"
