//! Samples the node's load, resource usage and stored data in the background, at no cost to requests.
//!
//! There are three loops. `Sampler::run` measures load and resource usage (`Vitals`), `publish_pool_metrics` publishes how full the memory
//! pools are, and `count_stored` counts keys and bytes. They sample the node through its `NodeView` or its `Service`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use metrics_exporter_prometheus::PrometheusHandle;

use super::view::NodeView;
use crate::api::Service;
use crate::cluster::status::Vitals;
use crate::disk::Disk;
use crate::replication::quorum::IdleTimer;
use crate::{blocking, telemetry};

const SAMPLE_EVERY: Duration = Duration::from_secs(2);
/// Every node receives every other's resource usage. Larger clusters send it less often, so that it never crowds membership state out of
/// the gossip.
const GOSSIPED_SAMPLES_PER_INTERVAL_MAX: usize = 32;
/// After counting keys, the sampler pauses for this many times the count's duration, within the bounds below.
const KEY_COUNT_PAUSE_FACTOR: u32 = 100;
const KEY_COUNT_PAUSE_MIN: Duration = Duration::from_secs(5);
const KEY_COUNT_PAUSE_MAX: Duration = Duration::from_secs(600);

pub(super) struct Sampler {
    pub(super) view: Arc<NodeView>,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) metrics: PrometheusHandle,
    pub(super) admin: SocketAddr,
}

/// Totals since startup, from which rates are computed.
#[derive(Clone, Copy)]
struct RunningTotals {
    at: Duration,
    requests: u64,
    proposals: u64,
    timeouts: u64,
    cpu: Option<Duration>,
}

impl Sampler {
    pub(super) async fn run(self) {
        let started = self.view.store.clock().now();
        metrics::gauge!(telemetry::START_TIME).set((started.wall / 1_000_000_000) as f64);
        let (view, sampler, mut before) = (self.view.clone(), Arc::new(self), None);
        for sample_number in 0_usize.. {
            let sampler = sampler.clone();
            let Ok((mut vitals, totals)) = blocking::run(move || sampler.sample(before)).await else { return };
            before = Some(totals);
            vitals.uptime_s = totals.at.saturating_sub(started.monotonic).as_secs();
            {
                let mut samples = view.samples.lock();
                (vitals.keys, vitals.stored_bytes) = samples.stored.map(|stored| (stored.keys, stored.bytes)).unzip();
                (samples.vitals, samples.cpu) = (Some(vitals), totals.cpu);
            }
            // Gossip gets only every `gossip_every`-th sample.
            let gossip_every =
                view.handshake.membership().members().len().div_ceil(GOSSIPED_SAMPLES_PER_INTERVAL_MAX).max(1);
            if let Some(gossip) = view.gossip.read().as_ref().filter(|_| sample_number.is_multiple_of(gossip_every)) {
                gossip.set_vitals(&vitals);
            }
            view.replicator.idle.sleep(SAMPLE_EVERY).await;
        }
    }

    /// Takes one sample, with rates since the totals `before`, and sets the gauges of memory and disk. Blocking.
    fn sample(&self, before: Option<RunningTotals>) -> (Vitals, RunningTotals) {
        // The recorder exposes its counts only as text.
        let (recorded, status) = (self.metrics.render(), self.view.replicator.status());
        let decisions = self.view.decisions(&status);
        let now = RunningTotals {
            at: self.view.store.clock().monotonic(),
            requests: sum_of(&recorded, telemetry::REQUESTS),
            proposals: decisions.accept + decisions.reject + decisions.timeout,
            timeouts: decisions.timeout,
            cpu: telemetry::process_cpu_times().map(|(user, system)| user + system),
        };
        let before = before.unwrap_or(now);
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let elapsed_ms = millis(now.at.saturating_sub(before.at)).max(1);
        // Rounded up: a single timeout is not shown as none.
        let rate = |now: u64, before: u64| (now.saturating_sub(before) * 1000).div_ceil(elapsed_ms);
        let data_dir = self.view.store.root_dir();

        let mut vitals = Vitals::default();
        vitals.admin = reachable(self.admin, self.view.advertise);
        vitals.requests_per_s = rate(now.requests, before.requests);
        vitals.proposals_per_s = rate(now.proposals, before.proposals);
        vitals.timeouts_per_s = rate(now.timeouts, before.timeouts);
        vitals.connections = sum_of(&recorded, telemetry::CONNECTIONS);
        vitals.cpu_percent =
            now.cpu.zip(before.cpu).map(|(now, before)| millis(now.saturating_sub(before)) * 100 / elapsed_ms);
        vitals.memory_bytes = telemetry::process_bytes("VmRSS:");
        vitals.disk_free_bytes = self.disk.free_bytes(data_dir).ok();
        vitals.outbox_writes = self.view.outbox_figures(&status).entries;
        set_gauge(telemetry::MEMORY_BYTES, vitals.memory_bytes);
        set_gauge(telemetry::DISK_FREE, vitals.disk_free_bytes);
        set_gauge(telemetry::DISK_SIZE, self.disk.total_bytes(data_dir).ok());
        (vitals, now)
    }
}

/// Periodically publishes, as metrics, how full the memory pools and other bounds on clients are.
pub(super) async fn publish_pool_metrics(service: Arc<Service>, idle: IdleTimer) {
    loop {
        service.update_pool_gauges();
        idle.sleep(SAMPLE_EVERY).await;
    }
}

/// Counts the stored keys and bytes periodically.
pub(super) async fn count_stored(view: Arc<NodeView>) {
    let (clock, mut pause) = (view.store.clock(), KEY_COUNT_PAUSE_MIN);
    loop {
        tokio::time::sleep(pause).await;
        let (store, began) = (view.clients_store().clone(), clock.monotonic());
        let Ok(orgs) = blocking::run(move || store.totals_by_org()).await else { return };
        match orgs {
            Ok(orgs) => view.samples.lock().set_stored(orgs),
            Err(error) => tracing::debug!(%error, "keys and bytes stay as they were last counted"),
        }
        let took = clock.monotonic().saturating_sub(began);
        pause = took.saturating_mul(KEY_COUNT_PAUSE_FACTOR).clamp(KEY_COUNT_PAUSE_MIN, KEY_COUNT_PAUSE_MAX);
    }
}

fn set_gauge(name: &'static str, value: Option<u64>) {
    if let Some(value) = value {
        metrics::gauge!(name).set(value as f64);
    }
}

/// The address at which the admin port is reachable from the peers' network.
fn reachable(admin: SocketAddr, advertise: SocketAddr) -> Option<SocketAddr> {
    let ip = if admin.ip().is_unspecified() { advertise.ip() } else { admin.ip() };
    let is_reached = !ip.is_unspecified() && (!ip.is_loopback() || advertise.ip().is_loopback());
    is_reached.then_some(SocketAddr::new(ip, admin.port()))
}

/// The sum of a metric's series in Prometheus' text.
fn sum_of(text: &str, name: &str) -> u64 {
    let series = text.lines().filter_map(|line| line.strip_prefix(name)).filter(|rest| rest.starts_with([' ', '{']));
    series.filter_map(|rest| rest.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}
