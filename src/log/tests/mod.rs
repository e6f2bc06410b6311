mod cluster;
mod fakes;
mod retries;
mod storage;
