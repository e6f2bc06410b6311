//! Moves money between two accounts, once, however often it is started and whichever other clients move money meanwhile.
//!
//! ```sh
//! cargo run --example transfer -- order-17 alice bob 10
//! ```

use std::time::Duration;

use outrigger_client::{Client, Condition, Error, Operation, Versioned};

/// How often it tries while a node or a majority is out of reach.
const FAILURES_MAX: u32 = 20;
const PAUSE: Duration = Duration::from_millis(200);
/// How long it is remembered that a transfer was made.
const REMEMBERED: Duration = Duration::from_secs(7 * 24 * 60 * 60);

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [id, from, to, amount] = arguments.as_slice() else {
        anyhow::bail!("want the transfer's own name, two accounts and an amount");
    };
    let amount: u64 = amount.parse()?;
    let socket = std::env::var("OUTRIGGER_SOCKET").unwrap_or_else(|_| "outrigger.sock".to_owned());
    let client = Client::builder(socket).shard("acme", "bank")?.build();
    let receipt = format!("transfer/{id}");

    let mut failures = 0;
    loop {
        match transfer(&client, &receipt, [from, to], amount).await {
            Ok(Some(said)) => {
                println!("{said}");
                return Ok(());
            }
            // Another client moved money meanwhile.
            Ok(None) => {}
            // It may have been made all the same. The next attempt finds the receipt then.
            Err(error) if is_unavailable(&error) && failures < FAILURES_MAX => {
                failures += 1;
                tokio::time::sleep(PAUSE).await;
            }
            Err(error) => return Err(error),
        }
    }
}

fn is_unavailable(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(Error::is_unavailable)
}

/// Makes the transfer, unless it was made before; none where another client was faster.
async fn transfer(
    client: &Client,
    receipt: &str,
    [from, to]: [&String; 2],
    amount: u64,
) -> anyhow::Result<Option<String>> {
    // All three as they are at one moment.
    let found = client.snapshot([from.as_str(), to, receipt]).await?;
    let [Some(gives), Some(gets), made] = found.as_slice() else { anyhow::bail!("{from} or {to} has no account") };
    if made.is_some() {
        return Ok(Some("it was made before".to_owned()));
    }
    let (before, gets_before) = (money(gives)?, money(gets)?);
    let Some(left) = before.checked_sub(amount) else { anyhow::bail!("{from} has only {before}") };
    let sum = gets_before + amount;
    let moved = client
        .transaction()
        .when(from, Condition::still(Some(gives)))
        .when(to, Condition::still(Some(gets)))
        .when(receipt, Condition::Absent)
        .then(Operation::put(from, left.to_string()))
        .then(Operation::put(to, sum.to_string()))
        .then(Operation::put_for(receipt, amount.to_string(), REMEMBERED))
        .send()
        .await?;
    Ok(moved.succeeded.then(|| format!("{from} has {left}, {to} has {sum}")))
}

fn money(account: &Versioned) -> anyhow::Result<u64> {
    Ok(std::str::from_utf8(&account.value)?.parse()?)
}
