//! Writes a partitioned Parquet table to Arustio with DataFusion, and queries it.
//!
//! With a running server and a writable mount at `/data`:
//!
//! ```sh
//! cargo run --manifest-path examples/datafusion/Cargo.toml -- 127.0.0.1:7411 /data/orders
//! ```
//!
//! The first run creates the table in that directory. Later runs only query it.

#![forbid(unsafe_code)]

use std::error::Error;
use std::process::ExitCode;
use std::sync::Arc;

use arustio_client::object_store::ArustioStore;
use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::prelude::SessionContext;

const WRITE_TABLE: &str = "
    COPY (
        SELECT value AS id, value % 100 AS amount, 2024 + value % 3 AS year
        FROM generate_series(1, 1000000)
    )
    TO 'arustio://orders/' STORED AS PARQUET PARTITIONED BY (year)";
const OPEN_TABLE: &str =
    "CREATE EXTERNAL TABLE orders STORED AS PARQUET LOCATION 'arustio://orders/'";
const QUERY: &str = "
    SELECT year, count(*) AS orders, sum(amount) AS revenue
    FROM orders GROUP BY year ORDER BY year";

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [address, dir] = arguments.as_slice() else {
        return Err("specify a server and a directory, such as 127.0.0.1:7411 /data/orders".into());
    };
    let client = arustio_client::connect(address).await?;

    // DataFusion selects a store by the scheme and host of a URL. The host is any name.
    let context = SessionContext::new();
    let url = ObjectStoreUrl::parse("arustio://orders")?;
    let store = ArustioStore::new(client.clone(), dir)?;
    context.register_object_store(url.as_ref(), Arc::new(store));

    if !client.exists(dir).await? {
        context.sql(WRITE_TABLE).await?.collect().await?;
    }
    context.sql(OPEN_TABLE).await?.collect().await?;
    context.sql(QUERY).await?.show().await?;
    Ok(client.close().await?)
}
