mod cluster;
pub(crate) mod fakes;
mod retries;
mod storage;
