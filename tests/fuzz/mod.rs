//! Every door through which bytes come in that this program did not write: RESP, HTTP, peers' messages, a journal after
//! whatever happened to its disk, and the configuration.
//!
//! Each target replays its corpus (`tests/fuzz/corpus/<target>/*`, one input per file), then mutates it: a fixed number of times,
//! or for `FUZZ_SECONDS` per target, from `FUZZ_SEED` (random if a time is named, otherwise always the same). An input that fails is
//! kept, and its path printed: fix the fault, and move the input into the corpus.

mod config;
mod engine;
mod http;
mod journal;
mod peers;
mod resp;
mod socket;
