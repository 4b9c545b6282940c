"""The applications of the `workloads` benchmark. Each command prints one JSON object.

    generate NAME DIRECTORY AMOUNT   creates the input; prints its checksum and the bytes that a run needs
    run NAME DIRECTORY [TARGET]      runs the workload once; prints its seconds and checksum

AMOUNT is the number of files for `epoch`. For the others it is the size of the model in MiB, and
their inputs scale with it. Only `checkpoint` takes a TARGET.
"""
import importlib
import json
import os
import random
import shutil
import struct
import subprocess
import sys
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

MIB = 1 << 20
THREADS = 8
TENSOR_MIB = 8
IMAGE_BYTES = 100 << 10
RECORD_BYTES = 16 << 10
RECORD_READS = 2000
# The model size that corresponds to TPC-H scale factor 1.
FULL_SIZE_MIB = 512
QUERY_COLUMNS = ("l_extendedprice", "l_discount", "l_shipdate", "l_quantity")


def missing(package):
    sys.exit(f"{package} is not installed; run: python3 -m pip install duckdb numpy safetensors tpchgen-cli")


def require(module):
    try:
        return importlib.import_module(module)
    except ModuleNotFoundError as error:
        missing(error.name)


def timed(work):
    """Returns the seconds that `work` takes, and its result."""
    # The page cache was just dropped. Reload the shared libraries, so that the time does not
    # include page faults in their code.
    with open("/proc/self/maps") as maps:
        paths = {line.split(maxsplit=5)[-1].strip() for line in maps}
    for path in filter(os.path.isfile, paths):
        with open(path, "rb") as library:
            while library.read(MIB):
                pass
    start = time.monotonic()
    result = work()
    return time.monotonic() - start, result


def combine(checksums):
    """Returns one checksum that depends on the order of `checksums`."""
    return str(zlib.crc32(repr(list(checksums)).encode()))


def tensor_checksum(tensors):
    return combine((name, zlib.crc32(tensors[name])) for name in sorted(tensors))


def generate_tensors(path, mib):
    rng = require("numpy").random.default_rng(1)
    shape = (TENSOR_MIB * 256, 1024)
    tensors = {f"layer{i}": rng.random(shape, dtype="float32") for i in range(max(1, mib // TENSOR_MIB))}
    require("safetensors.numpy").save_file(tensors, path)
    return os.path.getsize(path)


def generate_model(directory, mib):
    return generate_tensors(f"{directory}/model.safetensors", mib)


def run_model(directory):
    """Loads a model. safetensors maps the file."""
    safetensors = require("safetensors.numpy")

    def load():
        tensors = safetensors.load_file(f"{directory}/model.safetensors")
        # Touch every page, in case the library returns views of the mapping instead of copies.
        for tensor in tensors.values():
            tensor[:, 0].sum()
        return tensors

    seconds, tensors = timed(load)
    return seconds, tensor_checksum(tensors)


def generate_query(directory, mib):
    """Returns the size of the footer plus the column chunks that the query reads."""
    duckdb = require("duckdb")
    program = shutil.which("tpchgen-cli") or missing("tpchgen-cli")
    arguments = ["parquet", "-s", str(mib / FULL_SIZE_MIB), "--tables", "lineitem", "--output-dir", directory]
    subprocess.run([program, *arguments], check=True, stdout=subprocess.DEVNULL)
    path = f"{directory}/lineitem.parquet"
    sql = f"select sum(total_compressed_size) from parquet_metadata(?) where path_in_schema in {QUERY_COLUMNS}"
    (chunk_bytes,) = duckdb.execute(sql, [path]).fetchone()
    with open(path, "rb") as file:
        file.seek(-8, os.SEEK_END)
        footer_bytes, _magic = struct.unpack("<I4s", file.read())
    return chunk_bytes + footer_bytes + 8


def run_query(directory):
    """Scans 4 of the 16 columns of a Parquet file, like TPC-H query 6."""
    connection = require("duckdb").connect()
    connection.execute("set enable_progress_bar = false")
    path = f"{directory}/lineitem.parquet".replace("'", "''")
    sql = f"""select sum(l_extendedprice * l_discount) from read_parquet('{path}')
              where year(l_shipdate) = 1994 and l_quantity < 24"""
    seconds, (total,) = timed(lambda: connection.execute(sql).fetchone())
    return seconds, str(total)


def generate_epoch(directory, files):
    rng = random.Random(1)
    for number in range(files):
        with open(f"{directory}/{number:06}", "wb") as file:
            file.write(rng.randbytes(IMAGE_BYTES))
    return files * IMAGE_BYTES


def run_epoch(directory):
    """Lists a directory and reads every file once, in random order."""

    def read(name):
        with open(f"{directory}/{name}", "rb") as file:
            return zlib.crc32(file.read())

    def epoch():
        names = sorted(os.listdir(directory))
        random.Random(1).shuffle(names)
        with ThreadPoolExecutor(THREADS) as pool:
            return combine(pool.map(read, names))

    return timed(epoch)


def generate_records(directory, mib):
    rng = random.Random(1)
    with open(f"{directory}/records.bin", "wb") as file:
        for _ in range(max(1, mib // 2)):
            file.write(rng.randbytes(MIB))
    return len(set(record_offsets(os.path.getsize(file.name)))) * RECORD_BYTES


def record_offsets(file_bytes):
    rng = random.Random(2)
    return [rng.randrange(file_bytes // RECORD_BYTES) * RECORD_BYTES for _ in range(RECORD_READS)]


def run_records(directory):
    """Reads records at random offsets of one file, as LMDB and HDF5 do."""

    def read():
        with open(f"{directory}/records.bin", "rb") as file, ThreadPoolExecutor(THREADS) as pool:
            fd = file.fileno()
            offsets = record_offsets(os.fstat(fd).st_size)
            return combine(pool.map(lambda offset: zlib.crc32(os.pread(fd, RECORD_BYTES, offset)), offsets))

    return timed(read)


def generate_checkpoint(directory, mib):
    return generate_tensors(f"{directory}/checkpoint.safetensors", 2 * mib)


def run_checkpoint(directory, target=None):
    """Saves tensors from memory to `target` and syncs the file. Without a target, only returns the checksum."""
    safetensors = require("safetensors.numpy")
    tensors = safetensors.load_file(f"{directory}/checkpoint.safetensors")
    checksum = tensor_checksum(tensors)

    def save():
        safetensors.save_file(tensors, target)
        with open(target, "rb") as file:
            os.fsync(file.fileno())

    return timed(save)[0] if target else 0, checksum


def main(command, name, directory, *arguments):
    run = globals()[f"run_{name}"]
    if command == "generate":
        needed_bytes = globals()[f"generate_{name}"](directory, int(arguments[0]))
        return {"needed_bytes": needed_bytes, "checksum": run(directory)[1]}
    seconds, checksum = run(directory, *arguments)
    return {"seconds": seconds, "checksum": checksum}


print(json.dumps(main(*sys.argv[1:])))
