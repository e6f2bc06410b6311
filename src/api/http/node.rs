//! The routes that list orgs and shards, administer shards and the cluster, and report health.

use std::collections::BTreeSet;

use axum::extract::Request;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::json;

use super::kv::json;
use super::request;
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::api::execution::command::{Consistency, parse_org};
use crate::cluster::change::VoterChange;
use crate::types::NodeId;

const PINS: &str = "/v1/cluster/pins/";
const SHARDS: &str = "/v1/shards/";

/// The query of a route without parameters. Any parameter is refused.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct NoOptions {}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ShardsOptions {
    org: Option<String>,
}

/// `GET /v1/orgs`: `{"orgs":[NAME]}`.
pub(super) async fn orgs(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let NoOptions {} = request::query(request.uri())?;
    Ok(json(&json!({ "orgs": caller.orgs().await? })))
}

/// `GET /v1/shards?org=`: `{"shards":[ShardStatus]}`, for all orgs if none is given.
pub(super) async fn shards(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let options: ShardsOptions = request::query(request.uri())?;
    let org = options.org.map(|org| parse_org(&org)).transpose()?;
    Ok(json(&json!({ "shards": caller.shard_statuses(org).await? })))
}

/// `GET /v1/cluster`.
pub(super) async fn cluster(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let NoOptions {} = request::query(request.uri())?;
    Ok(json(&caller.cluster_report()))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ReplaceOptions {
    with: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RecoverOptions {
    #[serde(default)]
    force: bool,
}

/// `PUT /v1/cluster/voters/{node}`: makes the node a voter. 202 once the change has started, or if it is a voter already.
pub(super) async fn add(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let NoOptions {} = request::query(request.uri())?;
    change(&caller, VoterChange::Add(voter_in(request.uri())?)).await
}

/// `DELETE /v1/cluster/voters/{node}`: removes the voter. 202 once the change has started, or if it is removed already.
pub(super) async fn remove(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let NoOptions {} = request::query(request.uri())?;
    change(&caller, VoterChange::Remove(voter_in(request.uri())?)).await
}

/// `POST /v1/cluster/voters/{node}/replace?with=`: replaces the voter by the same node on its new disk, or by another node. 202 once the
/// change has started.
pub(super) async fn replace(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let options: ReplaceOptions = request::query(request.uri())?;
    let with = options.with.map(|with| NodeId::parse(&with)).transpose()?;
    change(&caller, VoterChange::Replace { node: voter_in(request.uri())?, with }).await
}

/// `POST /v1/cluster/recover?force=true`: 200 once the cluster continues without the lost voters.
pub(super) async fn recover(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let RecoverOptions { force } = request::query(request.uri())?;
    if !force {
        let why = "recovering may lose acknowledged writes; ask for it with ?force=true";
        return Err(ApiError::Invalid(why.to_owned()));
    }
    caller.recover().await?;
    Ok(json(&caller.cluster()))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FactorOptions {
    value: String,
}

/// `PUT /v1/cluster/replication-factor?value=`: sets how many voters replicate each shard, or `all`. 202 once the change has started.
pub(super) async fn factor(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let FactorOptions { value } = request::query(request.uri())?;
    let wanted = VoterChange::factor(&value).map_err(|why| ApiError::Invalid(why.to_string()))?;
    change(&caller, wanted).await
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PinOptions {
    to: String,
}

/// `PUT /v1/cluster/pins/{org}/{ns}?to=`: makes these voters the shard's preferred replicas. 202 once the change has started.
pub(super) async fn pin(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let PinOptions { to } = request::query(request.uri())?;
    let to = nodes_in(&to)?;
    change(&caller, VoterChange::Move { shard: request::shard(request.uri(), PINS)?, to }).await
}

/// `DELETE /v1/cluster/pins/{org}/{ns}`: returns the shard to the replicas that follow from its name. 202 once the change has started.
pub(super) async fn unpin(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let NoOptions {} = request::query(request.uri())?;
    change(&caller, VoterChange::Move { shard: request::shard(request.uri(), PINS)?, to: Vec::new() }).await
}

/// Parses a list of nodes such as `a,b,c`.
fn nodes_in(list: &str) -> Result<Vec<NodeId>, ApiError> {
    let mut nodes = BTreeSet::new();
    for name in list.split(',').filter(|_| !list.is_empty()) {
        let node = NodeId::parse(name)?;
        if nodes.contains(&node) {
            return Err(ApiError::Invalid(format!("to={list:?}: want each node once, and {node} stands twice")));
        }
        nodes.insert(node);
    }
    if nodes.is_empty() {
        let why = "to= names no node: want one or more, as in ?to=a,b; DELETE moves the shard back";
        return Err(ApiError::Invalid(why.to_owned()));
    }
    Ok(nodes.into_iter().collect())
}

/// Starts a change of the cluster's configuration, and answers 202 with the cluster's status.
async fn change(caller: &Caller, change: VoterChange) -> Result<Response, ApiError> {
    caller.change_voters(change).await?;
    Ok((StatusCode::ACCEPTED, json(&caller.cluster())).into_response())
}

/// The `{node}` of a path under `/v1/cluster/voters/`.
fn voter_in(uri: &Uri) -> Result<NodeId, ApiError> {
    let rest = uri.path().strip_prefix("/v1/cluster/voters/").unwrap_or_default();
    Ok(NodeId::parse(&request::decoded(rest.split('/').next().unwrap_or_default())?)?)
}

/// `GET /v1/cluster/health`: 200 `{"status":"ok"}`, or `"degraded"` and the reason as `detail`; 503 with the reason.
pub(super) async fn health(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let NoOptions {} = request::query(request.uri())?;
    caller.health()?;
    Ok(json(&match caller.cluster().degraded {
        Some(why) => json!({ "status": "degraded", "detail": why }),
        None => json!({ "status": "ok" }),
    }))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClearOptions {
    consistency: Option<String>,
}

/// `DELETE /v1/shards/{org}/{ns}?consistency=`: 200 `{"deleted"}` once all keys that the shard had at the request are deleted.
pub(super) async fn clear(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let options: ClearOptions = request::query(request.uri())?;
    let writes = request::consistency(options.consistency.as_deref(), Consistency::Quorum)?;
    let shard = request::shard(request.uri(), SHARDS)?;
    let deleted = caller.clear(vec![shard], writes).await?;
    Ok(json(&json!({ "deleted": deleted })))
}

/// `POST /v1/shards/{org}/{ns}/checkpoint`: 204.
pub(super) async fn checkpoint(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let NoOptions {} = request::query(request.uri())?;
    caller.checkpoint(&request::shard(request.uri(), SHARDS)?).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// `POST /v1/shards/{org}/{ns}/scrub`: 202 once the shard is queued to be read in full and compared with its replicas.
pub(super) async fn scrub_one(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let NoOptions {} = request::query(request.uri())?;
    caller.scrub(Some(&request::shard(request.uri(), SHARDS)?)).await?;
    Ok((StatusCode::ACCEPTED, json(&caller.cluster().scrub)).into_response())
}

/// `POST /v1/scrub`: 202 once all shards of this node are queued for a scrub.
pub(super) async fn scrub(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let NoOptions {} = request::query(request.uri())?;
    caller.scrub(None).await?;
    Ok((StatusCode::ACCEPTED, json(&caller.cluster().scrub)).into_response())
}

/// `GET /v1/scrub`: the progress of scrubbing.
pub(super) async fn scrubbing(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let NoOptions {} = request::query(request.uri())?;
    Ok(json(&caller.cluster().scrub))
}
