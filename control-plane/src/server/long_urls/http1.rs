//! Finds the request lines of HTTP/1.1 (RFC 9112), and moves a long target into a header. Pure.

use pintle_api::request::long_query::MAX_URI;
use pintle_http::limits::REQUEST_HEADER_BYTES;

use super::{HEADER, Protocol, Step};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(super) enum Next {
    Step(Step),
    /// Another protocol begins after so many bytes.
    Switch(Protocol, usize),
}

/// The position in a connection's requests.
#[derive(Debug, Default)]
pub(super) struct Requests {
    expected: Line,
    /// How much of an incomplete line has been searched for its end.
    searched: usize,
}

#[derive(Clone, Copy, Debug, Default)]
enum Line {
    #[default]
    Request,
    /// Or a trailer, after which no body follows.
    Header(Body),
    ChunkSize,
}

#[derive(Clone, Copy, Debug)]
enum Body {
    None,
    Sized(usize),
    Chunked,
}

impl Requests {
    pub(super) fn step(&mut self, input: &[u8]) -> Next {
        let mut unsearched = input.iter().skip(self.searched);
        let Some(end) = unsearched.position(|byte| *byte == b'\n') else {
            self.searched = input.len();
            if input.len() > REQUEST_HEADER_BYTES as usize {
                return Next::Switch(Protocol::Opaque, input.len());
            }
            return Next::Step(Step::Wait);
        };
        let line = &input[..=std::mem::take(&mut self.searched) + end];
        if matches!(self.expected, Line::Request) && PREFACE.starts_with(line) {
            return Next::Switch(Protocol::Http2, PREFACE.len());
        }
        let step = self.line(line).map(Next::Step);
        step.unwrap_or(Next::Switch(Protocol::Opaque, line.len()))
    }

    /// `None` if the next request's beginning cannot be told.
    fn line(&mut self, line: &[u8]) -> Option<Step> {
        let text = line.trim_ascii();
        let (expected, data) = match self.expected {
            Line::Request | Line::Header(Body::None) if text.is_empty() => (Line::Request, 0),
            Line::Request => {
                self.expected = Line::Header(Body::None);
                return request_line(line);
            }
            Line::Header(Body::Sized(length)) if text.is_empty() => (Line::Request, length),
            Line::Header(Body::Chunked) if text.is_empty() => (Line::ChunkSize, 0),
            Line::Header(body) => (Line::Header(header(text, body)?), 0),
            Line::ChunkSize => match number(text, 16)? {
                0 => (Line::Header(Body::None), 0),
                length => (Line::ChunkSize, length.checked_add(2)?),
            },
        };
        self.expected = expected;
        line.len().checked_add(data).map(Step::Pass)
    }
}

fn request_line(line: &[u8]) -> Option<Step> {
    let mut words = line.splitn(3, |byte| *byte == b' ');
    let (method, target, version) = (words.next()?, words.next()?, words.next()?);
    if method == b"CONNECT" {
        return None;
    }
    if target.len() <= MAX_URI || !target.starts_with(b"/") {
        return Some(Step::Pass(line.len()));
    }
    let name = HEADER.as_str().as_bytes();
    let moved: [&[u8]; 7] = [method, b" / ", version, name, b": ", target, b"\r\n"];
    Some(Step::Replace(line.len(), moved.concat()))
}

/// The body that a request has, given one more of its headers.
fn header(line: &[u8], body: Body) -> Option<Body> {
    let (name, value) = line.split_at(line.iter().position(|byte| *byte == b':')?);
    let value = value[1..].trim_ascii();
    let is_first = matches!(body, Body::None);
    if name.eq_ignore_ascii_case(b"content-length") {
        number(value, 10).filter(|_| is_first).map(Body::Sized)
    } else if name.eq_ignore_ascii_case(b"transfer-encoding") {
        (is_first && value.eq_ignore_ascii_case(b"chunked")).then_some(Body::Chunked)
    } else {
        (!name.eq_ignore_ascii_case(b"upgrade")).then_some(body)
    }
}

fn number(text: &[u8], radix: u32) -> Option<usize> {
    usize::from_str_radix(std::str::from_utf8(text).ok()?, radix).ok()
}
