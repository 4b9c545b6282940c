"""Commands that prepare a cluster for the console's tests."""


def mount(cluster, path, files):
    """Mounts a new prefix of the store at `path`, and writes `files`, by relative path."""
    cluster.mount_store(path, prefix=path)
    cluster.run("arustio", "fs", "set-conf", path, "write.type=THROUGH")
    source = cluster.directory / f"source{path}"
    for name, content in files.items():
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_bytes(content)
    cluster.run("arustio", "fs", "mirror", f"local:{source}", path)


def login_url(cluster, token=None):
    env = {"ARUSTIO_TOKEN": token} if token else None
    return cluster.run("arustio", "admin", "console", env=env).strip()
