"""Lets workers that run as other users write to a sink's hidden directory, if they may write to its folder."""

from __future__ import annotations

import os
import stat
import struct
import sys
from contextlib import suppress

_ACL = "system.posix_acl_access"
_ACL_ENTRY = struct.Struct("<HHI")
"""The tag, rights and id of an entry, as in Linux's `posix_acl_xattr.h`."""
_OWNING_GROUP_TAG = 4
_GROUP_BITS = stat.S_IRWXG | stat.S_ISGID


def share_like_parent(directory: str) -> None:
    """Give a directory the owner, group, mode and access control list of its parent, as far as this user may.

    Nobody gains a right that the parent does not grant. Some filesystems, such as a mounted bucket, have no permissions
    to change, so errors are ignored. A worker that cannot write then reports the cause.
    """
    with suppress(OSError):
        parent_path = os.path.dirname(directory)
        parent = os.stat(parent_path)
        if parent.st_uid == os.geteuid() and not parent.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            return  # no other user may write there
        # Others may write to the parent, and could have put a link in the directory's place.
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            _copy_permissions(parent_path, parent, descriptor)
        finally:
            os.close(descriptor)


def _copy_permissions(parent_path: str, parent: os.stat_result, descriptor: int) -> None:
    with suppress(OSError):  # only a member may choose the group
        os.fchown(descriptor, -1, parent.st_gid)
    with suppress(OSError):  # only root may choose the owner
        os.fchown(descriptor, parent.st_uid, -1)
    own = os.fstat(descriptor)
    mode = stat.S_IMODE(parent.st_mode) | stat.S_IRWXU | own.st_mode & stat.S_IRWXO
    acl = _acl_of(parent_path)
    if own.st_gid == parent.st_gid:
        if acl is not None:
            _set_acl(descriptor, acl)  # before the mode, whose group bits are then only its mask
    elif acl is not None:
        _copy_acl_for_other_group(acl, parent, descriptor)
    else:  # the parent counts the members of this group among all others
        mode = mode & ~_GROUP_BITS | own.st_mode & _GROUP_BITS | (parent.st_mode & stat.S_IRWXO) << 3
    os.fchmod(descriptor, mode)


def _acl_of(path: str) -> bytes | None:
    if sys.platform == "linux":
        with suppress(OSError):  # it has none
            return os.getxattr(path, _ACL)
    return None


def _set_acl(descriptor: int, acl: bytes) -> None:
    if sys.platform == "linux":
        os.setxattr(descriptor, _ACL, acl)


def _copy_acl_for_other_group(acl: bytes, parent: os.stat_result, descriptor: int) -> None:
    """Copy the entries for named users and groups, and give the directory's own group only the rights of all others."""
    copied = acl[:4]  # the version of the format
    for tag, rights, id in _ACL_ENTRY.iter_unpack(acl[4:]):
        copied += _ACL_ENTRY.pack(tag, parent.st_mode & stat.S_IRWXO if tag == _OWNING_GROUP_TAG else rights, id)
    _set_acl(descriptor, copied)
