"""The package and the server's S3 endpoint share one namespace."""

import json

import pyarrow.fs
from support import cli


def test_writes_are_visible_immediately_in_both_directions(server, client, root):
    key = json.loads(cli(server, "s3", "credentials", "--json"))
    s3 = pyarrow.fs.S3FileSystem(
        endpoint_override=key["endpoint"],
        access_key=key["access_key_id"],
        secret_key=key["secret_access_key"],
        region="us-east-1",
        request_timeout=600,
    )
    path = f"{root}/file"
    # The first component of the path is the bucket.
    s3_path = path.removeprefix("/")
    for n in range(3):
        with s3.open_output_stream(s3_path) as file:
            file.write(b"endpoint %d" % n)
        assert client.read(path) == b"endpoint %d" % n
        client.write(path, b"python %d" % n)
        with s3.open_input_stream(s3_path) as file:
            assert file.read() == b"python %d" % n

    s3.delete_file(s3_path)
    assert not client.exists(path)
