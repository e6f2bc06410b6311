//! As much of XML as the answers of S3 and STS take: elements without attributes, found by name. Pure.

/// What stands between each `<name>` and its end.
pub(super) fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    let end = format!("</{name}>");
    xml.split(&format!("<{name}>")).skip(1).filter_map(|rest| Some(rest.split_once(&end)?.0)).collect()
}

/// The text of the first such element.
pub(super) fn text(xml: &str, name: &str) -> Option<String> {
    let mut parts = elements(xml, name).first()?.split('&');
    let mut text = parts.next()?.to_owned();
    for part in parts {
        let (entity, rest) = part.split_once(';')?;
        text.push(character(entity)?);
        text.push_str(rest);
    }
    Some(text)
}

fn character(entity: &str) -> Option<char> {
    let named = [("amp", '&'), ("lt", '<'), ("gt", '>'), ("quot", '"'), ("apos", '\'')];
    match entity.strip_prefix('#') {
        Some(number) => {
            let (digits, radix) = number.strip_prefix('x').map_or((number, 10), |digits| (digits, 16));
            char::from_u32(u32::from_str_radix(digits, radix).ok()?)
        }
        None => named.into_iter().find(|(name, _)| *name == entity).map(|(_, character)| character),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_found_and_unescaped() {
        assert_eq!(elements("<KeyCount>2</KeyCount><Key>a</Key><Key>b</Key><Key>cut", "Key"), ["a", "b"]);
        assert_eq!(text("<K>a&amp;b&#39;&#x22;</K>", "K").as_deref(), Some("a&b'\""));
        assert_eq!(text("<K>a&b</K>", "K"), None);
    }
}
