//! The documented public items that the earlier folders do not have. This no longer compiles where one is gone.

#![allow(unused, clippy::all, clippy::needless_pass_by_value)]

fn client() {
    use outrigger::client::{Builder, Client, Described, Shape};
    let _ = (Builder::fresh_reads);
    let _ = (Client::get_shaped);
    let _ = (Described::unknown_type);
    let _ = (Shape::unknown_type);
}

fn config() {
    use outrigger::config::{Setup};
    |Setup { local_reads: _, disk_max: _, copy_size_max: _, .. }: Setup| ();
    let _ = (Setup::check_files, Setup::memory_warning, Setup::unused_entry_warnings);
}

fn node() {
    use outrigger::node::{Member};
    let _ = (Member::start_with, Member::schedule_backups);
}

fn store() {
    use outrigger::store::{Rejection, Stored};
    let _ = (Rejection::needs_copy);
    let _ = (Stored::last_write);
}
