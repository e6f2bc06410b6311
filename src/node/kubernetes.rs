//! The two things that a node reads from Kubernetes' API: how many pods its `StatefulSet` should have (Kubernetes' `replicas`), and the
//! address of one of those pods, which DNS may not know yet.

use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::{Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::gossip::{Dns, Resolve};
use crate::cluster::wanted::ordinal;
use crate::config::StatefulSet;
use crate::replication::quorum::{QuorumStatus, ReadFailure, ReadFailureCause};

/// The directory with the pod's API credentials. They are read for each request, as the kubelet renews the token.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// More than etcd stores of one object by default.
const ANSWER_BYTES_MAX: usize = 2 << 20;

type RequestError = Box<dyn Error + Send + Sync>;

/// The desired number of pods in the set.
pub(super) async fn replicas(set: &StatefulSet) -> Result<usize, ReadFailure> {
    let scale = get(set, "apis/apps/v1", &format!("statefulsets/{}/scale", set.name)).await?;
    // The API leaves a 0 out.
    let replicas = scale.get("spec").and_then(|spec| spec.get("replicas").map_or(Some(0), Value::as_u64));
    replicas.and_then(|replicas| replicas.try_into().ok()).ok_or_else(|| denied("the answer is no Scale"))
}

fn denied(why: &str) -> ReadFailure {
    ReadFailure { why: why.to_owned(), cause: ReadFailureCause::Denied }
}

/// Resolves by DNS, and asks the Kubernetes API too for a seed `POD.SERVICE:PORT`. Pods that start together look each other up a moment too
/// early, and most clusters cache "no such name", or the address of the pod before, for 30 s.
pub(super) struct PodResolver {
    set: Option<StatefulSet>,
    status: watch::Receiver<QuorumStatus>,
}

#[async_trait]
impl Resolve for PodResolver {
    async fn resolve(&self, seed: &str) -> io::Result<Vec<SocketAddr>> {
        match tokio::join!(Dns.resolve(seed), self.ask_api(seed)) {
            (by_dns, None) => by_dns,
            (by_dns, Some(address)) => Ok(by_dns.into_iter().flatten().chain([address]).collect()),
        }
    }
}

impl PodResolver {
    pub(super) fn new(set: Option<StatefulSet>, status: watch::Receiver<QuorumStatus>) -> Arc<Self> {
        Arc::new(Self { set, status })
    }

    async fn ask_api(&self, seed: &str) -> Option<SocketAddr> {
        // Ask only while this node is unhealthy. A healthy one learns the other nodes' addresses by gossip.
        let set = self.set.as_ref().filter(|_| self.status.borrow().health().is_err())?;
        let (pod, port) = (seed.split_once('.')?.0, seed.rsplit_once(':')?.1.parse().ok()?);
        // Ask only about pods of this set, which are named `<set>-<number>`.
        ordinal(&set.name, pod)?;
        let found = get(set, "api/v1", &format!("pods/{pod}")).await;
        let found =
            found.inspect_err(|failure| tracing::debug!(pod, failure.why, "asking Kubernetes for an address")).ok()?;
        Some(SocketAddr::new(found.pointer("/status/podIP")?.as_str()?.parse::<IpAddr>().ok()?, port))
    }
}

/// Fetches an object of this pod's Kubernetes namespace. `group` is the API's path prefix, such as `api/v1`.
async fn get(set: &StatefulSet, group: &str, object: &str) -> Result<Value, ReadFailure> {
    let (host, port) = set
        .api_server
        .as_ref()
        .ok_or_else(|| denied("KUBERNETES_SERVICE_HOST or KUBERNETES_SERVICE_PORT is not set"))?;
    let answer = tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(request(host, *port, group, object))).await;
    let cause = if let Ok(Ok(response)) = &answer { failure_cause(response) } else { ReadFailureCause::NoAnswer };
    let why = match answer {
        Ok(Ok(response)) => match response.status() {
            StatusCode::OK => return serde_json::from_slice(response.body()).map_err(|why| denied(&why.to_string())),
            StatusCode::FORBIDDEN => format!("forbidden; let the pod's service account get {object}"),
            status => format!("{status} for {object}"),
        },
        Ok(Err(why)) => why.to_string(),
        Err(_) => format!("no answer within {REQUEST_TIMEOUT:?}; does a policy for egress keep this pod from it?"),
    };
    Err(ReadFailure { why: format!("asking the API server at {host} port {port}: {why}"), cause })
}

fn failure_cause(response: &Response<Bytes>) -> ReadFailureCause {
    let status = response.status();
    if !status.is_server_error() && !matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT) {
        return ReadFailureCause::Denied;
    }
    let seconds = response.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    ReadFailureCause::Busy { retry_after: Duration::from_secs(seconds.unwrap_or(0)) }
}

async fn request(host: &str, port: u16, group: &str, object: &str) -> Result<Response<Bytes>, RequestError> {
    let read = |file| {
        let path = format!("{SERVICE_ACCOUNT}/{file}");
        std::fs::read_to_string(&path).map_err(|why| format!("{path}: {why}"))
    };
    let [namespace, token, authority] =
        crate::blocking::run(move || ["namespace", "token", "ca.crt"].map(read)).await?;
    let request = Request::get(format!("/{group}/namespaces/{}/{object}", namespace?.trim()))
        .header(header::HOST, "kubernetes.default.svc")
        .header(header::USER_AGENT, concat!("outrigger/", env!("CARGO_PKG_VERSION")))
        .header(header::AUTHORIZATION, format!("Bearer {}", token?.trim()))
        .body(Empty::<Bytes>::new())?;

    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(authority?.as_bytes()).flatten());
    let tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let tls = tls.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    let stream = TlsConnector::from(Arc::new(tls)).connect(ServerName::try_from(host.to_owned())?, stream).await?;

    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let (head, body) = sender.send_request(request).await?.into_parts();
    Ok(Response::from_parts(head, Limited::new(body, ANSWER_BYTES_MAX).collect().await?.to_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flow_control_and_server_errors_are_worth_waiting_for() {
        let busy = |seconds| ReadFailureCause::Busy { retry_after: Duration::from_secs(seconds) };
        for (status, retry_after, cause) in
            [(429, "4", busy(4)), (503, "soon", busy(0)), (404, "4", ReadFailureCause::Denied)]
        {
            let response = Response::builder().status(status).header(header::RETRY_AFTER, retry_after);
            assert_eq!(failure_cause(&response.body(Bytes::new()).unwrap()), cause);
        }
    }
}
