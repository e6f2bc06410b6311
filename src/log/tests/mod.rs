mod cluster;
pub(crate) mod fakes;
mod groups;
mod leases;
mod rest;
mod retries;
mod storage;
