//! The protocol's core on its own: the same files as in the program, without the rest of it.
//!
//! Its model checks look at millions of states, so it is optimised, and the program's other tests need not be. It also shows
//! that the core is pure: it has no SQLite, no files and no network to use.

#![cfg(test)]
// The rest of the program uses what nothing uses here.
#![allow(dead_code, missing_docs, unreachable_pub, unused_imports)]

#[path = "../../src/clock.rs"]
pub mod clock;
#[path = "../../client/src/messagepack.rs"]
mod messagepack;
#[path = "../../client/src/types/mod.rs"]
pub mod types;

#[path = "../../src/cluster"]
pub mod cluster {
    //! Who votes.
    pub mod change;
    pub mod horizon;
    mod member_list;
    pub mod membership;
    pub mod placement;
    pub mod protocol;
    mod quorums;
}

#[path = "../../src/store"]
pub mod store {
    //! What a mutation is, and what is known of a row.
    pub mod digest;
    mod frame;
    mod rejection;
    mod rows;
    pub mod transaction;
    pub mod update;

    pub use frame::{Frame, Subscriber};
    pub use rejection::Rejection;
    pub use rows::{Stored, StoredRow, Tombstones, is_forgotten, is_missed};
}

#[path = "../../src/replication"]
pub mod replication {
    //! Agreement on one key, and on several.
    pub mod collection;
    pub mod outbox;
    #[path = "register/mod.rs"]
    pub mod register;
    mod replicator;

    pub use replicator::{Decision, Proposal};

    pub mod journal {
        //! What the entries of a journal come to.
        mod replay;
        pub use replay::Recovered;
        pub(super) use replay::Replay;
    }
}
