//! The pure part of the journal. Its files are written and read in the crate `outrigger`.

mod replay;

pub use replay::{Recovered, Replay};
