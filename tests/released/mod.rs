//! Rust programs of earlier releases, built and run with this one. See `README.md`.

#[path = "a84aa74/client.rs"]
mod client;
#[path = "2a3430ef/client.rs"]
mod client_2a3430ef;
#[path = "441ff3f6/client.rs"]
mod client_441ff3f6;
#[path = "f5b4aa96/client.rs"]
mod client_f5b4aa96;
#[path = "a84aa74/store.rs"]
mod store;
mod upgraded_client_486adcdb;

/// That program makes its own settings, so only a copy of it can take the upgrade step for HTTP over TCP.
#[test]
fn the_upgraded_client_differs_only_by_its_upgrade_step() {
    let lines = include_str!("upgraded_client_486adcdb.rs").lines().filter(|line| !line.contains("http_without_token"));
    assert!(lines.eq(include_str!("486adcdb/client.rs").lines()));
}
