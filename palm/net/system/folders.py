"""Makes the creation, renaming and deletion of files survive a power failure."""

import os
from pathlib import Path


def sync_folder(folder: Path) -> None:
    """Call fsync on a directory. Its errors are ignored, because a file system that rejects fsync on a directory does
    not need the directory to be synced.
    """
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError:
        pass
    finally:
        os.close(descriptor)
