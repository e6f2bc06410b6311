//! No code: a "workspace hack". Cargo builds a dependency anew when its features change, and with it all that depends on it.
//! As a default member of the workspace, this package gives `cargo run` the features that `cargo test` needs.
//! What is shipped is built with `-p outrigger`, which leaves it out. A plain `cargo build --release` gets tokio's
//! `test-util`, which does nothing unless a test pauses the clock.
