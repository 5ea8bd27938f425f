"""Container filesystem access for `docker cp`, `export` and `diff`.

access      daemon side: describes a container's mounts and computes its diff
helper      subprocess that mounts the filesystem in a private namespace and performs the I/O
archives    tar archive creation and extraction
"""
