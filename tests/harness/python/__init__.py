"""Starts members and API servers for the suites in Python.

    with Sandbox() as sandbox:
        members = start_cluster(sandbox, "target/debug/quorate", ["a", "b", "c"])
        api = ApiServer(sandbox, [member.url for member in members])
        api.start()
        members[0].kill()

Each suite has a symbolic link `harness` to this directory, so its scripts need no PYTHONPATH, which `sudo` would drop.
"""
