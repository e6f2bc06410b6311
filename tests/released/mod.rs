//! Rust programs of earlier releases, built and run with this one. See `README.md`.

#![allow(deprecated, reason = "they use the names of their time")]

#[path = "a84aa74/client.rs"]
mod client;
#[path = "ec689ab/closing.rs"]
mod closing;
#[rustfmt::skip]
#[path = "a84aa74/items.rs"]
mod items;
#[path = "2a3430ef/client.rs"]
mod client_2a3430ef;
#[rustfmt::skip]
#[path = "2a3430ef/items.rs"]
mod items_2a3430ef;
mod upgraded_client_486adcdb;
#[rustfmt::skip]
#[path = "486adcdb/items.rs"]
mod items_486adcdb;
#[path = "441ff3f6/client.rs"]
mod client_441ff3f6;
#[rustfmt::skip]
#[path = "441ff3f6/items.rs"]
mod items_441ff3f6;
#[path = "f5b4aa96/client.rs"]
mod client_f5b4aa96;
mod signatures;
#[path = "a84aa74/store.rs"]
mod store;

/// That program makes its own settings, so only a copy of it can take the upgrade step for HTTP over TCP.
#[test]
fn the_upgraded_client_differs_only_by_its_upgrade_step() {
    let lines = include_str!("upgraded_client_486adcdb.rs").lines().filter(|line| !line.contains("http_without_token"));
    assert!(lines.eq(include_str!("486adcdb/client.rs").lines()));
}

/// `items.rs` has the names of methods, not their signatures. This one had come to need an `Arc`.
const _: fn(&outrigger::api::Service, outrigger::api::command::Batch) = |service, batch| drop(service.batch(batch));
