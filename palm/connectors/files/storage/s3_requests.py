"""Requests to S3 for which s3fs has no method that is both exact and cheap. Paths begin with the bucket."""

from __future__ import annotations

from typing import Any, Iterator, Sequence

MAX_KEYS = 1000
"""The keys that S3 lists or deletes in one request."""

ARCHIVE_CLASSES = ("GLACIER", "DEEP_ARCHIVE")
"""The storage classes whose objects are listed, but cannot be read until they have been restored."""


async def get_object(fs: Any, path: str, byte_range: range | None) -> Any:
    """Return the response, whose `Body` the caller must close. `cat_file` would hide its ETag."""
    bucket, key, _ = fs.split_path(path)
    parameters = {} if byte_range is None else {"Range": f"bytes={byte_range.start}-{byte_range.stop - 1}"}
    # In fsspec, the underscore marks the coroutine of a public method.
    return await fs._call_s3("get_object", Bucket=bucket, Key=key, **parameters, **fs.req_kw)


def copy_object(fs: Any, old: str, new: str) -> None:
    """Copy an object of up to 5 GiB. `cp_file` would first ask for its size."""
    bucket, old_key, _ = fs.split_path(old)
    _, new_key, _ = fs.split_path(new)
    fs.call_s3("copy_object", Bucket=bucket, Key=new_key, CopySource={"Bucket": bucket, "Key": old_key}, **fs.req_kw)


def delete_objects(fs: Any, paths: Sequence[str]) -> list[str]:
    """Delete up to `MAX_KEYS` objects of one bucket, and return the paths whose deletion S3 has not confirmed.

    `rm` would take the paths for patterns, and hide the failures of single keys.
    """
    bucket, _, _ = fs.split_path(paths[0])
    keys = [fs.split_path(path)[1] for path in paths]
    objects = [{"Key": key} for key in keys]
    response = fs.call_s3("delete_objects", Bucket=bucket, Delete={"Objects": objects}, **fs.req_kw)
    deleted = {entry["Key"] for entry in response.get("Deleted", [])}
    return [path for path, key in zip(paths, keys, strict=True) if key not in deleted]


def list_objects(fs: Any, prefix: str) -> Iterator[tuple[str, str]]:
    """Yield the path and the storage class of each object whose path begins with `prefix`."""
    _, key = _split_prefix(fs, prefix)
    for page in list_pages(fs, prefix):
        for entry in page.get("Contents", []):
            yield prefix + entry["Key"].removeprefix(key), entry.get("StorageClass", "")


def list_pages(fs: Any, prefix: str, **parameters: str | int) -> Iterator[dict[str, Any]]:
    """Yield each page of a listing when it is needed. fsspec would fetch them all first."""
    bucket, key = _split_prefix(fs, prefix)
    request = {"Bucket": bucket, "Prefix": key, **parameters, **fs.req_kw}
    while True:
        page = fs.call_s3("list_objects_v2", **request)
        yield page
        if not page.get("IsTruncated"):
            return
        request["ContinuationToken"] = page["NextContinuationToken"]


def may_have_objects(fs: Any, prefix: str) -> bool:
    """Return False if one request shows that no object's path begins with `prefix`."""
    try:
        page = next(list_pages(fs, prefix, MaxKeys=1))
    except OSError:  # credentials may allow reading a file, but no listing
        return True
    return bool(page.get("Contents") or page.get("IsTruncated"))


def list_page_after(
    fs: Any, root: str, prefix: str, after: str, *, is_recursive: bool
) -> tuple[dict[str, float], str | None]:
    """List one page of the objects that begin with `prefix` and sort after `after`. Names are relative to `root`.

    Returns the time of each object by its name, and the last name if more pages follow.
    """
    _, root_key = _split_prefix(fs, root)
    parameters = {} if is_recursive else {"Delimiter": "/"}
    if after != prefix:
        parameters["StartAfter"] = root_key + after
    page = next(list_pages(fs, root + prefix, **parameters))
    times = {each["Key"].removeprefix(root_key): each["LastModified"].timestamp() for each in page.get("Contents", [])}
    folders = [each["Prefix"].removeprefix(root_key) for each in page.get("CommonPrefixes", [])]
    return times, max([after, *times, *folders]) if page.get("IsTruncated") else None


def _split_prefix(fs: Any, prefix: str) -> tuple[str, str]:
    bucket, key, _ = fs.split_path(f"{prefix}x")  # fsspec may strip a final slash
    return bucket, key.removesuffix("x")


def is_archived(error: OSError) -> bool:
    """Whether S3 has refused to read an object because it is in Glacier or in another archive."""
    response = getattr(error.__cause__, "response", None)
    return isinstance(response, dict) and response.get("Error", {}).get("Code") == "InvalidObjectState"
