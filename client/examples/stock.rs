//! Takes pieces out of a stock that other processes take from at the same time.
//!
//! ```sh
//! cargo run --example stock -- apples 3
//! ```

use outrigger_client::{Cas, Client, Consistency, Expect};

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let (Some(key), Some(wanted)) = (arguments.next(), arguments.next()) else {
        anyhow::bail!("want a key and how many pieces to take");
    };
    let wanted: u64 = wanted.parse()?;
    let socket = std::env::var("OUTRIGGER_SOCKET").unwrap_or_else(|_| "outrigger.sock".to_owned());
    let client = Client::builder(socket).shard("acme", "shop")?.consistency(Consistency::Quorum).build();

    loop {
        let Some(stock) = client.get(&key).await? else { anyhow::bail!("there are no {key}") };
        let pieces: u64 = std::str::from_utf8(&stock.value)?.parse()?;
        let Some(left) = pieces.checked_sub(wanted) else { anyhow::bail!("only {pieces} {key} are left") };
        // Written only if nobody has changed it since it was read.
        match client.cas(&key, Expect::Upd(stock.upd), left.to_string()).await? {
            Cas::Written(_) => {
                println!("took {wanted} {key}, {left} are left");
                return Ok(());
            }
            Cas::Mismatch(_) => {}
        }
    }
}
