mod cluster;
pub(crate) mod fakes;
mod leases;
mod rest;
mod retries;
mod storage;
