//! AWS Signature Version 4. Pure.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::{digest, hmac};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// What requests are signed with. It has no `Debug`, so that no log can show it.
#[derive(Clone)]
pub(super) struct AccessKey {
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) session_token: Option<String>,
}

/// A request to S3, as far as it is signed.
pub(super) struct ToSign<'a> {
    pub(super) method: &'a str,
    pub(super) host: &'a str,
    /// From [`path`].
    pub(super) path: &'a str,
    /// From [`query`].
    pub(super) query: &'a str,
    /// From [`sha256`].
    pub(super) body_hash: &'a str,
    pub(super) region: &'a str,
    /// As in `20130524T000000Z`.
    pub(super) time: &'a str,
}

pub(super) fn path(text: &str) -> String {
    text.split('/').map(|part| utf8_percent_encode(part, ESCAPED).to_string()).collect::<Vec<_>>().join("/")
}

/// `pairs` are sorted by name.
pub(super) fn query(pairs: &[(&str, &str)]) -> String {
    let pairs = pairs.iter().map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, ESCAPED)));
    pairs.collect::<Vec<_>>().join("&")
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// All headers of the request.
pub(super) fn headers(request: &ToSign<'_>, key: &AccessKey) -> Vec<(&'static str, String)> {
    let ToSign { method, host, path, query, body_hash, region, time } = *request;
    let mut headers = vec![("host", host), ("x-amz-content-sha256", body_hash), ("x-amz-date", time)];
    headers.extend(key.session_token.as_deref().map(|token| ("x-amz-security-token", token)));
    let lines: String = headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let canonical = sha256(format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{body_hash}").as_bytes());
    let scope = [time.get(..8).unwrap_or(time), region, "s3", "aws4_request"];
    let sign = |key: Vec<u8>, text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
    };
    let signing_key = scope.into_iter().fold(format!("AWS4{}", key.secret).into_bytes(), sign);
    let scope = scope.join("/");
    let signature = hex(&sign(signing_key, &format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{canonical}")));
    let authorization =
        format!("AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={signature}", key.id);
    headers.push(("authorization", &authorization));
    headers.into_iter().map(|(name, value)| (name, value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_objects_in_amazon_s_examples_has_its_signature() {
        let secret = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".to_owned();
        let key = AccessKey { id: "id".to_owned(), secret, session_token: None };
        let request = ToSign {
            method: "GET",
            host: "examplebucket.s3.amazonaws.com",
            path: "/",
            query: &query(&[("max-keys", "2"), ("prefix", "J")]),
            body_hash: &sha256(b""),
            region: "us-east-1",
            time: "20130524T000000Z",
        };
        let (_, authorization) = headers(&request, &key).pop().unwrap();
        assert!(authorization.ends_with("=34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"));
    }
}
