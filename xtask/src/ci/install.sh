# Usage: bash install.sh GIT_URL PYTHON, in an empty directory. See install.rs.
set -euxo pipefail
ARUSTIO_GIT=$1
unset ROCKSDB_COMPILE ROCKSDB_LIB_DIR ARUSTIO_TOKEN ARUSTIO_TOKEN_FILE
export CARGO_INSTALL_ROOT=$PWD CARGO_BUILD_BUILD_DIR=$PWD/build PATH=$PWD/bin:$PATH
export CARGO_PROFILE_DEV_DEBUG=false MATURIN_PEP517_ARGS="--profile dev"

cargo install --locked --git "$ARUSTIO_GIT" arustio-cli arustio-server --debug

cargo new --vcs none reader
(
    cd reader
    cargo add --git "$ARUSTIO_GIT" arustio-client
    cargo add tokio --features macros,rt-multi-thread
    cat >src/main.rs <<'RUST'
#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let fs = arustio_client::connect(&std::env::var("ARUSTIO_SERVER")?).await?;
    print!("{}", fs.read_to_string("/data/rust").await?);
    Ok(fs.close().await?)
}
RUST
    cargo build --target-dir target
)

"$2" -m venv venv
. venv/bin/activate
pip install "arustio @ git+$ARUSTIO_GIT#subdirectory=crates/arustio-python"

export XDG_CONFIG_HOME=$PWD/config
arustio-server --data-dir data --listen 127.0.0.1:0 >ready &
trap 'kill $!; wait' EXIT
timeout 60 sh -c 'until grep -q "^ready" ready; do sleep 0.2; done'
ARUSTIO_SERVER=$(grep -oP 'grpc \K[0-9.:]+' ready)
export ARUSTIO_SERVER
mkdir bucket
for name in cli rust python; do echo "$name" >"bucket/$name"; done
arustio fs mount /data "file://$PWD/bucket"
arustio fs set-conf /data sync.interval=never
arustio fs load /data
# From now on, only the cache has the files.
rm bucket/*
test "$(arustio fs cat /data/cli)" = cli
test "$(reader/target/debug/reader)" = rust
python -c 'import arustio; assert arustio.connect().read("/data/python") == b"python\n"'
