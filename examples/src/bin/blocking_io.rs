//! Uses the blocking client with the `std::io` traits, in a program that is not async.

use std::io::{BufRead as _, BufReader, Write as _};

use anyhow::{Result, ensure};
use arustio_client::{FsPath, MountControl as _, MountRequest, blocking};
use arustio_examples::ExampleEnv;

fn main() -> Result<()> {
    // Only the example's in-process server needs this runtime. The client has its own.
    let runtime = tokio::runtime::Runtime::new()?;
    let env = runtime.block_on(ExampleEnv::start())?;

    let fs = blocking::connect(env.address())?;
    let mount = FsPath::new(&format!("/example-{}", std::process::id()))?;
    let request = MountRequest::new(mount.clone(), env.directory("store")?);
    fs.call(async |client| client.mount(request).await)?;

    let path = format!("{mount}/squares.csv");
    let mut writer = fs.create(&path)?;
    for n in 1..=100 {
        writeln!(writer, "{n},{}", n * n)?;
    }
    writer.commit()?;

    let lines: Vec<String> = BufReader::new(fs.open(&path)?)
        .lines()
        .collect::<Result<_, _>>()?;
    ensure!(lines.len() == 100, "read {} lines", lines.len());
    println!("the last line is {}", lines[99]);

    fs.call(async |client| client.unmount(&mount, false).await)?;
    fs.close()?;
    runtime.block_on(env.stop());
    Ok(())
}
