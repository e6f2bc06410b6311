//! Who votes: the configuration that a node starts with (`installed`), its register (`writing`), changing it (`changing`), the
//! comparison of rows that every change waits for (`scan`), and the ways out where too much is lost for that (`recovering`).

pub(super) mod changing;
pub(super) mod installed;
pub(super) mod recovering;
pub(super) mod scan;
mod writing;
