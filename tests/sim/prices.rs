//! Clients that write a price and then publish it, and subscribers that read it on their own node when they hear of it.

use std::time::Duration;

use outrigger::api::RespInMemory;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::clients::Log;
use crate::redis::{Redis, Said};
use crate::sometimes::sometimes;
use crate::story::{self, tell};

/// A shard of their own.
const DATABASE: &str = "SELECT 1";
const THINK_MS_MAX: u64 = 400;
/// A message waits a second for its writes. One that came sooner has not given up.
pub(crate) const PROMISED_WITHIN: Duration = Duration::from_millis(950);
/// On the log, a local read that has asked a silent leader for so long comes from the copy as it is.
const FALLS_BACK_AFTER: Duration = Duration::from_millis(500);

/// Raises a price of its own, for as long as its node runs.
pub(crate) async fn publish(number: u32, node: RespInMemory, log: Log, mut random: StdRng) {
    let mut redis = Redis::connect(node.clone());
    redis.ask(DATABASE).await;
    for price in 1.. {
        sleep(Duration::from_millis(random.random_range(0..=THINK_MS_MAX))).await;
        if log.with(|log| log.quiet) {
            continue;
        }
        // A write whose outcome is unknown may take effect after a later one. So each price has a key of its own.
        if let Said::Words(_) = redis.ask(&format!("SET price:{number}:{price} set")).await {
            redis.send(&format!("PUBLISH prices \"price:{number}:{price} {}\"", story::now().as_millis())).await;
            if redis.hear_unless_closed("PUBLISH").await.is_none() {
                redis = Redis::connect(node.clone());
                redis.ask(DATABASE).await;
            }
        }
    }
}

pub(crate) async fn subscribe(own: u32, node: RespInMemory, uses_log: bool) {
    let mut reader = Redis::connect(node.clone());
    reader.ask(DATABASE).await;
    reader.read_locally().await;
    loop {
        let mut subscriber = Redis::connect(node.clone());
        subscriber.send("SUBSCRIBE prices").await;
        subscriber.hear_unless_closed("SUBSCRIBE").await;
        while let Some(said) = subscriber.hear_unless_closed("a message").await {
            let Said::Words(message) = said else { return };
            let key = check_written(&message[2], &mut reader, uses_log).await;
            sometimes!(!key.starts_with(&format!("price:{own}:")), "a message was heard on another node");
        }
    }
}

/// Returns the key of a message that names one, and the time at which it was sent.
pub(crate) async fn check_written<'a>(message: &'a str, reader: &mut Redis, uses_log: bool) -> &'a str {
    let (key, sent) = message.split_once(' ').expect("a key and a time");
    let sent = Duration::from_millis(sent.parse().expect("a time"));
    let took = story::now() - sent;
    let read = reader.ask(&format!("EXISTS {key}")).await;
    tell!("heard of {key} after {took:?}, and read {read:?}");
    // The message may have waited behind the read for the one before.
    let has_fallen_back = uses_log && story::now() - sent >= FALLS_BACK_AFTER;
    if took < PROMISED_WITHIN && !has_fallen_back && read == Said::Words(vec!["0".to_owned()]) {
        story::fail(format!("a message has overtaken the write of {key}: it came after {took:?}"));
    }
    key
}
