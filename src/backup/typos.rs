//! Detects likely typos in a backup location: text that parses as a path or a bucket, but was probably not meant that way. Pure.

/// URL schemes that other tools use.
const SCHEMES: [&str; 17] = [
    "s3", "s3a", "gs", "gcs", "az", "azure", "abfs", "b2", "r2", "minio", "file", "http", "https", "sftp", "rest",
    "rclone", "arn",
];
const CLOUD_DOMAINS: [&str; 7] = [
    ".amazonaws.com",
    ".amazonaws.com.cn",
    ".googleapis.com",
    ".core.windows.net",
    ".cloudflarestorage.com",
    ".backblazeb2.com",
    ".digitaloceanspaces.com",
];

/// If `text` looks like a mistake, a description of what is expected instead.
#[must_use]
pub fn location_typo(text: &str) -> Option<&'static str> {
    // Text without a scheme is a local path. `first` is the bucket, or the first component of the path.
    let (scheme, rest) = text.split_once("://").unwrap_or(("file", text));
    let first = rest.split('/').next().unwrap_or_default().to_ascii_lowercase();
    let is_host = CLOUD_DOMAINS.iter().any(|domain| first.ends_with(domain));
    let is_variable = |part: &str| part.strip_prefix('$').is_some_and(|name| name.starts_with(char::is_alphabetic));
    // A home directory, a variable or a template that nothing has expanded.
    if first.starts_with('~')
        || rest.split('/').any(is_variable)
        || ["${", "$(", "{{"].iter().any(|it| text.contains(it))
    {
        return Some("the place written out: neither ~ nor variables are expanded");
    }
    if text.trim() != text || text.starts_with(['"', '\'']) {
        return Some("the place without spaces or quotes around it");
    }
    // A bucket's URL must name neither the provider's host nor options.
    if scheme != "file" {
        let has_options = rest.split_once('?').is_some_and(|(_, query)| query.contains('='));
        return (is_host || has_options).then_some(
            "the bucket's name and a prefix alone, as in s3://bucket/prefix; variables such as AWS_ENDPOINT_URL and AWS_REGION name the store",
        );
    }
    // What is left would be a local path. Look for a mistyped URL (`s3:/b`) or a remote share (`nas:/share`, `me@nas:share`, `\\nas\b`).
    let (word, after) = rest.split_at(rest.find([':', ';', '/']).unwrap_or(rest.len()));
    let is_url = SCHEMES.contains(&word.to_ascii_lowercase().as_str())
        && [":", ";", "//"].iter().any(|it| after.starts_with(it));
    let is_remote = after.starts_with(":/") || (word.contains('@') && after.starts_with(':')) || rest.starts_with('\\');
    (is_url || is_remote || is_host).then_some(
        "s3://bucket/prefix, gs://bucket/prefix or az://container/prefix, or the path at which a share is mounted",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `s3:/backups/shop` must not become a local folder `s3:`, with the backups there counting as good.
    #[test]
    fn typos_are_distinguished_from_valid_locations() {
        let typos = "s3:/b/x s3:b/x S3:b s3//b/x s3;//b gs:b file:/x ~/b file://~/b $HOME/b /mnt/${POD} s3://b/$(NS) \
            b.s3.amazonaws.com/x s3://s3.amazonaws.com/b s3://b/x?region=eu nas:/share me@nas:share \\\\nas\\b 'x'";
        assert_eq!(typos.split(' ').chain(["s3://b/x "]).find(|text| location_typo(text).is_none()), None);
        let locations = "s3://b.c/x gs://b /mnt/s3:x ./s3:x s3/x backup-12:00 file://x file:///x /mnt/share$/x";
        assert_eq!(locations.split(' ').find(|text| location_typo(text).is_some()), None);
    }
}
