//! The `format` keyword: which formats Kubernetes validates, and what each accepts.

use std::net::Ipv6Addr;
use std::sync::LazyLock;

use pintle_cel::formats::{duration, is_uuid};
use pintle_kube_types::names;
use regex::Regex;

use crate::node::Kind;

/// A format that validation recognizes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Format {
    Text(fn(&str) -> bool),
    Int32,
    Float,
    /// `int64` and `double`, which restrict nothing.
    Wide,
}

/// Matches a text against a constant pattern in the syntax of the `regex` crate.
macro_rules! is_match {
    ($text:expr, $pattern:expr $(,)?) => {{
        static REGEX: LazyLock<Regex> =
            LazyLock::new(|| Regex::new($pattern).expect("the pattern is a valid constant"));
        REGEX.is_match($text)
    }};
}

impl Format {
    pub(crate) fn of(kind: Kind, name: &str) -> Option<Self> {
        match (kind, name) {
            (Kind::Any | Kind::String, _) => text_format(&name.replace('-', "")).map(Self::Text),
            (Kind::Integer, "int32") => Some(Self::Int32),
            (Kind::Number, "float") => Some(Self::Float),
            (Kind::Integer, "int64") | (Kind::Number, "double") => Some(Self::Wide),
            _ => None,
        }
    }
}

fn text_format(name: &str) -> Option<fn(&str) -> bool> {
    Some(match name {
        "bsonobjectid" => |text| text.len() == 24 && text.bytes().all(|b| b.is_ascii_hexdigit()),
        "uri" => uri,
        "email" => email,
        "hostname" => hostname,
        "ipv4" => ipv4,
        "ipv6" => |text| text.parse::<Ipv6Addr>().is_ok(),
        "cidr" => cidr,
        "mac" => mac,
        "uuid" => is_uuid,
        "uuid3" => |text| uuid(text, b'3'),
        "uuid4" => |text| uuid(text, b'4'),
        "uuid5" => |text| uuid(text, b'5'),
        "isbn" => |text| isbn10(text) || isbn13(text),
        "isbn10" => isbn10,
        "isbn13" => isbn13,
        "creditcard" => credit_card,
        "ssn" => |text| is_match!(text, "^[0-9]{3}[- ][0-9]{2}[- ][0-9]{4}$"),
        "hexcolor" => |text| is_match!(text, "^#?([0-9a-fA-F]{3}){1,2}$"),
        "rgbcolor" => rgb_color,
        "byte" => base64,
        "password" => |_| true,
        "date" => date,
        "duration" => |text| duration(text).is_some(),
        "datetime" => date_time,
        "k8sshortname" => |text| names::dns1123_label(text).is_empty(),
        "k8slongname" => |text| names::dns1123_subdomain(text).is_empty(),
        _ => return None,
    })
}

/// Go's `url.ParseRequestURI`: an absolute URI or an absolute path.
fn uri(text: &str) -> bool {
    is_match!(
        text,
        r#"(?x) ^( \* | (
            [A-Za-z][A-Za-z0-9+.-]* : (
                ( [^/?] [^?]* )?
              | // ( ( [A-Za-z0-9._:~!$&'()*+,;=@-] | %[[:xdigit:]]{2} )* @ )?
                (   \[ [[:xdigit:]:.]+ ( %25 [A-Za-z0-9._~%-]+ )? \] ( :[0-9]* )?
                  | ( [A-Za-z0-9._~!$&'()*+,;=<>"[:^ascii:]-] | %25 | %[89A-Fa-f][[:xdigit:]] )* ( :[0-9]* )*
                )
                ( / ( [^%?] | %[[:xdigit:]]{2} )* )?
              | / ( ( [^/%?] | %[[:xdigit:]]{2} ) ( [^%?] | %[[:xdigit:]]{2} )* )?
            )
          | / ( [^%?] | %[[:xdigit:]]{2} )*
        ) ( \? .* )? )$"#,
    ) && !text.bytes().any(|b| b.is_ascii_control())
}

/// Go's `mail.ParseAddress`: `a@example.com` or `Name <a@example.com>`.
fn email(text: &str) -> bool {
    is_match!(text, &{
        let atom = r#"[^\x00-\x20\x7f()<>\[\]:;@\\,".]+"#;
        let dotted = format!(r"{atom}(\.{atom})*");
        let quoted = r#""([^\x00-\x08\x0a-\x1f\x7f"\\]|\\.)+""#;
        let address = format!(r"[ \t]*({dotted}|{quoted})@[ \t]*({dotted}|\[[[:xdigit:]:.]+\])");
        let comment = r"\([^()]*\)";
        format!(r"^({address}|({atom}|{quoted}|{comment}|[. \t])*<{address}>)([ \t]|{comment})*$")
    })
}

fn hostname(text: &str) -> bool {
    text.len() <= 255
        && text.split('.').all(|label| label.len() <= 63)
        && is_match!(text, &{
            let c = r"[0-9\p{S}\p{L}]";
            format!(r"^({c}-?{c}*|({c}(-*{c})*\.)+\p{{L}}\p{{L}}+)$")
        })
}

/// As in Kubernetes, leading zeros are allowed, and so is an IPv6 address that ends in an IPv4 one.
fn ipv4(text: &str) -> bool {
    pintle_kube_types::cidr::parse_stored_ipv4(text).is_some()
        || (text.contains('.') && text.parse::<Ipv6Addr>().is_ok())
}

fn cidr(text: &str) -> bool {
    pintle_kube_types::cidr::parse_stored(text).is_some()
}

fn mac(text: &str) -> bool {
    [(':', 2), ('-', 2), ('.', 4)]
        .into_iter()
        .any(|(separator, width)| {
            let is_group =
                |group: &str| group.len() == width && group.bytes().all(|b| b.is_ascii_hexdigit());
            text.split(separator).all(is_group)
                && matches!(text.split(separator).count() * width / 2, 6 | 8 | 20)
        })
}

fn uuid(text: &str, version: u8) -> bool {
    let digit = |index| text.bytes().filter(|b| *b != b'-').nth(index);
    is_uuid(text)
        && digit(12) == Some(version)
        && (version == b'3' || digit(16).is_some_and(|variant| b"89abAB".contains(&variant)))
}

/// The digits of an ISBN. An `X` in tenth place is 10.
fn isbn_digits<const N: usize>(text: &str) -> Option<[u32; N]> {
    let significant = text
        .chars()
        .filter(|c| *c != '-' && !c.is_ascii_whitespace());
    let digits: Option<Vec<u32>> = significant
        .enumerate()
        .map(|(index, c)| {
            if N == 10 && index == 9 && c == 'X' {
                Some(10)
            } else {
                c.to_digit(10)
            }
        })
        .collect();
    digits?.try_into().ok()
}

fn checksum(digits: &[u32], weights: impl Iterator<Item = u32>) -> u32 {
    digits
        .iter()
        .zip(weights)
        .map(|(digit, weight)| digit * weight)
        .sum()
}

fn isbn10(text: &str) -> bool {
    isbn_digits::<10>(text).is_some_and(|digits| checksum(&digits, 1..).is_multiple_of(11))
}

fn isbn13(text: &str) -> bool {
    isbn_digits::<13>(text)
        .is_some_and(|digits| checksum(&digits, [1, 3].into_iter().cycle()).is_multiple_of(10))
}

fn credit_card(text: &str) -> bool {
    let digits: String = text.chars().filter(char::is_ascii_digit).collect();
    let luhn = digits
        .bytes()
        .rev()
        .zip([1, 2].into_iter().cycle())
        .map(|(digit, weight)| {
            let product = u32::from(digit - b'0') * weight;
            product / 10 + product % 10
        });
    is_match!(
        &digits,
        r"(?-u)^(4\d{12}(\d{3})?|5[1-5]\d{14}|6(011|5\d\d)\d{12}|3[47]\d{13}|3(0[0-5]|[68]\d)\d{11}|(2131|1800|35\d{3})\d{11})$",
    ) && luhn.sum::<u32>().is_multiple_of(10)
}

fn rgb_color(text: &str) -> bool {
    let is_channel = |text: &str| {
        text.parse::<u8>()
            .is_ok_and(|value| value.to_string() == text)
    };
    text.strip_prefix("rgb(")
        .and_then(|text| text.strip_suffix(')'))
        .is_some_and(|channels| {
            channels.split(',').count() == 3
                && channels.split(',').map(str::trim_ascii).all(is_channel)
        })
}

/// Padded and not empty.
fn base64(text: &str) -> bool {
    let data = text
        .strip_suffix("==")
        .or(text.strip_suffix('='))
        .unwrap_or(text);
    !text.is_empty()
        && text.len().is_multiple_of(4)
        && data
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'+' || b == b'/')
}

fn date(text: &str) -> bool {
    is_match!(text, "^[0-9]{4}-[0-9]{2}-[0-9]{2}$") && text.parse::<jiff::civil::Date>().is_ok()
}

fn date_time(text: &str) -> bool {
    text.split_once(['t', 'T']).is_some_and(|(day, time)| {
        date(day)
            && is_match!(
                time,
                "^([01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](.[0-9]+)?([zZ]|[+-][0-9]{2}:[0-9]{2})$",
            )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_accept_what_kubernetes_accepts() {
        let cases: &[(&str, &[&str], &[&str])] = &[
            ("bsonobjectid", &["507f1f77bcf86cd799439011"], &["507f"]),
            (
                "uri",
                &[
                    "https://u:p@example.com:443/a%20b?%#c",
                    "/a b",
                    "*",
                    "urn:a:b",
                    "file:///a",
                    "a:/b",
                    "http://[::1]:80",
                ],
                &[
                    "",
                    "a/b",
                    "example.com",
                    "http://a b/",
                    "http://a:b/",
                    "/%zz",
                    "http://[::1",
                    ":a",
                    "/\n",
                ],
            ),
            (
                "email",
                &["a.b+c@example.com", "A. B <a@b>", "\"a b\"@c (d)", "é@é"],
                &["", "a", "a@", "a..b@c", "a b@c", "a@b, c@d"],
            ),
            (
                "hostname",
                &["a", "a-b", "a-b-c.example.com", "bücher.de"],
                &["", "-a", "ab-c", "a.b", "a.com.", "1.2.3.4", "a_b.com"],
            ),
            (
                "ipv4",
                &["1.2.3.4", "001.2.3.4", "::ffff:1.2.3.4"],
                &["1.2.3", "1.2.3.256", "::1", "+1.2.3.4"],
            ),
            (
                "ipv6",
                &["::1", "::ffff:1.2.3.4"],
                &["1.2.3.4", "fe80::1%eth0"],
            ),
            (
                "cidr",
                &["10.0.0.1/8", "::/128"],
                &["10.0.0.0", "10.0.0.0/33"],
            ),
            (
                "mac",
                &[
                    "00:1b:63:84:45:E6",
                    "00-1b-63-84-45-e6-00-00",
                    "001b.6384.45e6",
                ],
                &["00:1b:63:84:45", "00:1b-63:84:45:e6"],
            ),
            (
                "uuid",
                &[
                    "A0EEBC99-9C0B-1EF8-BB6D-6BB9BD380A11",
                    "a0eebc999c0b1ef8bb6d6bb9bd380a11",
                ],
                &["a0eebc99"],
            ),
            (
                "uuid3",
                &["a0eebc99-9c0b-3ef8-0b6d-6bb9bd380a11"],
                &["a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"],
            ),
            (
                "uuid4",
                &["a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"],
                &["a0eebc99-9c0b-4ef8-0b6d-6bb9bd380a11"],
            ),
            (
                "uuid5",
                &["a0eebc99-9c0b-5ef8-8b6d-6bb9bd380a11"],
                &["a0eebc99-9c0b-4ef8-8b6d-6bb9bd380a11"],
            ),
            (
                "isbn",
                &["0321751043", "978-0321751041", "0-8044-2957-X"],
                &["0321751044", "978-0321751042"],
            ),
            (
                "creditcard",
                &["4111 1111 1111 1111"],
                &["4111 1111 1111 1112", "0000"],
            ),
            ("ssn", &["123-45-6789"], &["123456789"]),
            ("hexcolor", &["#fff", "A0B1C2"], &["#ffff"]),
            (
                "rgbcolor",
                &["rgb(0, 10,255)"],
                &["rgb(0,0,256)", "rgb(01,0,0)", "rgb(0,0)"],
            ),
            (
                "byte",
                &["aGk=", "aA==", "aGkh"],
                &["", "aGk", "a===", "a_k="],
            ),
            (
                "date",
                &["2024-02-29"],
                &["2023-02-29", "20240229", "2024-02-29T00:00:00Z"],
            ),
            (
                "date-time",
                &["2024-02-29T23:59:59Z", "2024-02-29t01:02:03.5-07:00"],
                &["2024-02-29", "2024-02-29T24:00:00Z", "2024-02-29T01:02:03"],
            ),
            (
                "duration",
                &["0", "-1.5h30m", "3 days", "1w", "P1D"],
                &["", "1", "h", "1 mo", "1y"],
            ),
            ("k8s-short-name", &["a-1"], &["a.b", "A"]),
            ("k8s-long-name", &["a.b"], &["a..b"]),
        ];
        for (name, valid, invalid) in cases {
            let Some(Format::Text(accepts)) = Format::of(Kind::String, name) else {
                panic!("{name} is unrecognized");
            };
            for text in *valid {
                assert!(accepts(text), "{name} {text:?}");
            }
            for text in *invalid {
                assert!(!accepts(text), "{name} {text:?}");
            }
        }
    }
}
