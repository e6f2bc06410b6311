//! A closed loop of clients on etcd. Prints one line: operations per second, and the median and 99th percentile in
//! milliseconds, with commas between.

use std::time::{Duration, Instant};

use clap::Parser;
use etcd_client::Client;
use hdrhistogram::Histogram;
use rand::RngExt;

#[derive(Parser)]
struct Load {
    /// Where the nodes are, as in http://127.0.0.1:2379; clients take them in turn
    #[arg(required = true)]
    endpoints: Vec<String>,
    /// Read through the quorum in place of writing
    #[arg(long)]
    get: bool,
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Bytes of each value
    #[arg(long, default_value_t = 256)]
    size: usize,
    #[arg(long, default_value_t = 10_000)]
    keys: u32,
    #[arg(long, default_value_t = 5)]
    seconds: u64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let load = Load::parse();
    let mut clients = Vec::new();
    for number in 0..load.clients {
        let endpoint = load.endpoints[number % load.endpoints.len()].clone();
        clients.push(Client::connect([endpoint], None).await?);
    }
    let (started, within) = (Instant::now(), Duration::from_secs(load.seconds));
    let running = clients.into_iter().map(|client| {
        let value = vec![b'x'; load.size];
        tokio::spawn(run(client, load.get, value, load.keys, started + within))
    });
    let mut latencies = Histogram::<u64>::new(3)?;
    for client in running.collect::<Vec<_>>() {
        latencies.add(client.await??)?;
    }
    let ms = |quantile| latencies.value_at_quantile(quantile) as f64 / 1000.0;
    println!("{:.0},{:.3},{:.3}", latencies.len() as f64 / started.elapsed().as_secs_f64(), ms(0.5), ms(0.99));
    Ok(())
}

async fn run(
    mut client: Client,
    get: bool,
    value: Vec<u8>,
    keys: u32,
    until: Instant,
) -> anyhow::Result<Histogram<u64>> {
    let mut latencies = Histogram::new(3)?;
    while Instant::now() < until {
        let key = format!("key:{:012}", rand::rng().random_range(0..keys));
        let began = Instant::now();
        if get {
            client.get(key, None).await?;
        } else {
            client.put(key, value.clone(), None).await?;
        }
        latencies.record(u64::try_from(began.elapsed().as_micros())?)?;
    }
    Ok(latencies)
}
