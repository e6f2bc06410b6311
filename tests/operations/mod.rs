//! The operator's pages are true: their procedures work as typed, on real processes, and the metrics are the code's.

mod files;
mod metrics;
mod page;
mod recovery;
mod routine;
mod site;
mod vitals;
