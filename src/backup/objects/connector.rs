//! Carries the requests of the `object_store` crate over our HTTP client, and works around some behaviour of that crate ("the
//! library" below).
//!
//! Listings are parsed here (`xml.rs`), because the crate does not report which objects are archived. The crate is given an empty listing
//! instead, and the real page travels beside it as an extension of the response.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderValue, RETRY_AFTER};
use hyper::{Request, Response};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

use super::xml;
use crate::backup::seal::OBJECT_BYTES_MAX;
use crate::clock::OsClock;
use crate::web::{self, WebClient, WebError, retry_after};

/// The largest response other than an object: a page of a listing, or an error.
const XML_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The longest pause that a store can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);
/// A body that the library parses as an empty listing for all three clouds.
const EMPTY_LIST: &[u8] = b"<List><Blobs/></List>";

/// Marks a listing request. Its response carries the parsed page as an extension, if the body was a valid listing.
#[derive(Debug, Clone, Copy)]
pub(super) struct ListMarker;

#[derive(Debug, thiserror::Error)]
#[error("{host} is out of reach: {why}")]
pub(super) struct HostUnreachable {
    host: String,
    why: WebError,
}

#[derive(Debug, Clone)]
pub(super) struct StoreConnector(pub(super) WebClient);

impl HttpConnector for StoreConnector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for StoreConnector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let host = head.uri.authority().map(|host| crate::text::redacted(host.as_str())).unwrap_or_default();
        let request = with_token_in_body(Request::from_parts(head, body.collect().await?.to_bytes()));
        // The library retries any request that fails with this kind of error. `Repository::put` handles a refused repeat.
        self.exchange(request)
            .await
            .map_err(|why| HttpError::new(HttpErrorKind::Request, HostUnreachable { host, why }))
    }
}

impl StoreConnector {
    /// Sends one request, reads the whole response, and adapts it to what the library expects.
    async fn exchange(&self, request: Request<Bytes>) -> Result<HttpResponse, WebError> {
        let is_list = request.extensions().get::<ListMarker>().is_some();
        let (mut head, body) = self.0.send(request).await?.into_parts();
        let is_success = head.status.is_success();
        let mut body =
            web::read_body(body, if is_success && !is_list { OBJECT_BYTES_MAX } else { XML_BYTES_MAX }).await?;
        if is_success && is_list {
            if let Some(page) = xml::page(&body) {
                head.extensions.insert(page);
            }
            body = Bytes::from_static(EMPTY_LIST);
        }
        // The library requires both headers. We need neither, and a gateway may drop them.
        head.headers.entry(ETAG).or_insert(HeaderValue::from_static("\"\""));
        head.headers.insert(CONTENT_LENGTH, body.len().into());
        // The library ignores `Retry-After`, so wait here before it sees the response and retries.
        let asked = head.headers.get(RETRY_AFTER).filter(|_| matches!(head.status.as_u16(), 429 | 503));
        if let Some(pause) =
            asked.and_then(|text| retry_after::parse(text.to_str().ok()?, OsClock::shared().now().wall))
        {
            tokio::time::sleep(pause.min(RETRY_AFTER_MAX)).await;
        }
        Ok(Response::from_parts(head, body.into()))
    }
}

/// Moves a web identity token into the body. The library puts it into the URL, which servers log, and includes its file's line break.
fn with_token_in_body(mut request: Request<Bytes>) -> Request<Bytes> {
    let url = request.uri().to_string();
    if let Some((address, form)) = url.split_once('?')
        && form.starts_with("Action=AssumeRoleWithWebIdentity&")
        && let Ok(address) = address.parse()
    {
        *request.uri_mut() = address;
        *request.body_mut() = form.trim_end_matches("%0A").trim_end_matches("%0D").to_owned().into();
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
    }
    request
}
