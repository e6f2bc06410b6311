//! The voters: the configuration that a node starts with (`installed`), its register (`register`), changing it (`changes`), the
//! comparison of rows that every change waits for (`scan`), and the ways out where too much is lost for that (`recovery`).
//! The same register holds the protocol level (`protocol_level`) and the observers (`registrar`). In Kubernetes, `reconcile` orders
//! the changes.

pub(super) mod changes;
pub(super) mod installed;
pub(super) mod protocol_level;
pub(super) mod reconcile;
pub(super) mod recovery;
mod register;
pub(super) mod registrar;
pub(super) mod scan;
