//! Works only while this process is the leader. Start it several times: one works, the others wait for their turn.
//!
//! ```sh
//! cargo run --example leader -- pod-1
//! ```

use std::time::Duration;

use outrigger_client::Client;

/// How long until another leads if this machine is lost.
const TTL: Duration = Duration::from_secs(15);

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let Some(name) = std::env::args().nth(1) else { anyhow::bail!("want this candidate's name") };
    let socket = std::env::var("OUTRIGGER_SOCKET").unwrap_or_else(|_| "outrigger.sock".to_owned());
    let client = Client::builder(socket).shard("acme", "jobs")?.build();

    let Some(mut leadership) = client.lock("leader", &name, TTL, Duration::MAX).await? else { return Ok(()) };
    println!("{name} leads");
    tokio::select! {
        () = work() => leadership.release().await?,
        () = leadership.lost() => anyhow::bail!("{name} does not lead any more"),
    }
    println!("{name} is done");
    Ok(())
}

async fn work() {
    tokio::time::sleep(Duration::from_millis(500)).await;
}
