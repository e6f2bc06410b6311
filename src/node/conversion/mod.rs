//! A node's side of the [conversion](outrigger_log::conversion) of an earlier release's data.
//!
//! 1. The start gives the driver the disk's identity and the cluster's configuration (`members.rs`).
//! 2. The node runs without a role until the voters have agreed on the result. `disk.rs` gives them its files.
//! 3. Its local writes move to the outbox, and one write of the node header makes the journal the log's.
//! 4. It writes each group's first snapshot, and removes what it has saved of the agreement.
//!
//! A start after a crash goes on with step 2, or with step 4 once the journal is the log's.

mod disk;
mod members;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use outrigger_log::conversion::{self, Conversion, Converted};
use outrigger_log::{GroupId, OpenedJournal, Shards, SharedJournal};
use tokio::sync::{mpsc, oneshot, watch};

use self::disk::{UnconvertedDisk, read_saved, remove_saved};
use super::log_role::Roles;
use crate::api::Engine;
use crate::blocking;
use crate::cluster::membership::Membership;
use crate::replication::journal::{self, JournalConfig, Recovered, UnconvertedJournal};
use crate::replication::quorum::{NodeHandshake, RecoveryOrder};
use crate::store::Store;
use crate::types::Ballot;

/// The shortest time between two lines of the log on the progress.
const LOG_EVERY: Duration = Duration::from_secs(1);

/// What a start finds of an earlier release.
pub(super) struct EarlierData {
    journal: UnconvertedJournal,
    recovered: Recovered,
    configuration: (Ballot, Membership),
}

impl EarlierData {
    /// The `store` is that of its shards, and is closed afterwards. `initial` is the configuration by the settings.
    pub(super) async fn new(
        (journal, mut recovered): (UnconvertedJournal, Recovered),
        store: Arc<Store>,
        initial: Membership,
        of_driver: JournalConfig,
    ) -> io::Result<Self> {
        store.track_expected_files().await.map_err(io::Error::other)?;
        let registers = members::read(&store, &mut recovered).await;
        // The log opens the files again, and finds those that have failed.
        let _ = store.close().await;
        if let Some(why) = recovered.damage.as_ref().filter(|_| !of_driver.may_start_over) {
            return Err(io::Error::other(format!(
                "{why}. The earlier release still reads the data: save it there with `outrigger backup DIRECTORY --consistency local`, \
                 and restore that into an empty data directory"
            )));
        }
        let configuration = members::configuration(&registers)?.unwrap_or((Ballot::ZERO, initial));
        let (entries, damage) = (members::entries(registers, &recovered), recovered.damage.clone());
        let earlier_directory = store.root_dir().to_owned();
        let handing_over =
            move || members::hand_over(&journal, &earlier_directory, of_driver, &entries, damage).map(|()| journal);
        Ok(Self { journal: blocking::run(handing_over).await??, recovered, configuration })
    }

    /// Gives the node its first roles.
    pub(super) async fn convert(
        self,
        roles: &Roles,
        (engine, handshake): (&Engine, Arc<NodeHandshake>),
        progress: watch::Sender<String>,
        recoveries: (&mpsc::Sender<RecoveryOrder>, &mut mpsc::Receiver<RecoveryOrder>),
    ) -> io::Result<()> {
        let Self { journal, recovered: Recovered { restored, chosen, outbox, .. }, configuration } = self;
        let (disk_id, (force, forced)) = (journal.header().storage_id().0, mpsc::channel(1));
        let disk = Arc::new(UnconvertedDisk::new(journal, &roles.journal_config, Arc::clone(&roles.shards), handshake));
        let conversion = Conversion {
            name: roles.name.clone(),
            disk_id,
            configuration,
            chosen,
            restored,
            saved: roles.on_journal(read_saved).await?,
            voters: roles.voters[GroupId::SYSTEM].clone(),
            disk: disk.clone(),
            shards: roles.shards.clone(),
            network: Arc::new(roles.network(GroupId::SYSTEM)),
            incoming: roles.accept_streams(GroupId::SYSTEM),
            forced,
            time: Arc::clone(&roles.time),
            progress: progress.clone(),
        };
        let converted = tokio::select! {
            biased;
            converted = Box::pin(conversion.run()) => converted?,
            never = log_progress(progress.subscribe()) => match never {},
            never = force_on_recovery(recoveries, force) => match never {},
        };
        let own_outbox = Arc::clone(&engine.outbox);
        let ending = move || {
            let mut journal = disk.take_journal()?;
            journal.give_to_log()?;
            own_outbox.adopt(outbox)?;
            journal.end(converted == Converted::Voter)
        };
        blocking::run(ending).await??;
        let journal = roles.on_journal(|config| journal::open_for_log(config.clone(), rand::random())).await?;
        let first = roles.open_first(finish(roles, journal).await?, |step| drop(progress.send_replace(step))).await?;
        for group in engine.groups.values().rev() {
            first[group.id].iter().for_each(|role| engine.begin_role(group, role));
        }
        let is_voter = engine.groups[GroupId::SYSTEM].replica().is_some();
        tracing::info!(is_voter, "the data of the earlier release is converted");
        Ok(())
    }
}

/// Starts the journal, and takes the last step if that is due. Comes before any replica starts.
pub(super) async fn finish(roles: &Roles, journal: OpenedJournal) -> io::Result<SharedJournal> {
    let journal = SharedJournal::start(journal)?;
    if let Some(saved) = roles.on_journal(read_saved).await? {
        let shards = |group| roles.shards.of(group) as Arc<dyn Shards>;
        conversion::finish(&saved, &journal, shards, Arc::clone(&roles.clock)).await?;
        roles.on_journal(remove_saved).await?;
    }
    Ok(journal)
}

/// A recovery has the voters in reach decide alone. Its order is put back, for the replica that runs afterwards.
async fn force_on_recovery(
    (put_back, orders): (&mpsc::Sender<RecoveryOrder>, &mut mpsc::Receiver<RecoveryOrder>),
    force: mpsc::Sender<oneshot::Sender<bool>>,
) -> Infallible {
    while let Some(order) = orders.recv().await {
        let (answer, can_decide) = oneshot::channel();
        if force.send(answer).await.is_ok() && can_decide.await == Ok(true) {
            let _ = put_back.try_send(order);
            break;
        }
        let _ = order
            .on_done
            .send(Err(io::Error::other("this node cannot take part in the conversion; `status` says why")));
    }
    std::future::pending().await
}

async fn log_progress(mut progress: watch::Receiver<String>) -> Infallible {
    loop {
        // Its sender outlives this.
        let _ = progress.changed().await;
        tracing::info!("converting the data of the earlier release: {}", *progress.borrow_and_update());
        tokio::time::sleep(LOG_EVERY).await;
    }
}
