//! Framing and parsing of received messages. The routes in an UPDATE are never parsed.

use std::net::Ipv4Addr;

use netgauze_bgp_pkt::capabilities::BgpCapability;
use netgauze_bgp_pkt::iana::{
    BgpCapabilityCode, BgpErrorNotificationCode, BgpMessageType, BgpOpenMessageParameterType,
    CeaseErrorSubCode, MessageHeaderErrorSubCode, OpenMessageErrorSubCode, RouteRefreshSubcode,
    UpdateMessageErrorSubCode,
};
use netgauze_bgp_pkt::open::BgpOpenMessage;
use netgauze_bgp_pkt::route_refresh::BgpRouteRefreshMessage;
use netgauze_bgp_pkt::wire::deserializer::open::{
    BgpOpenMessageParsingError, BgpParameterParsingError,
};
use netgauze_bgp_pkt::wire::deserializer::{BGP_MAX_MESSAGE_LENGTH, BgpParsingContext};
use netgauze_iana::address_family::AddressType;
use netgauze_parse_utils::error::ParseError;
use netgauze_parse_utils::reader::SliceReader;
use netgauze_parse_utils::traits::{ParseFrom, ParseFromWithOneInput};

use crate::error::Error;

const HEADER_LENGTH: usize = 19;

/// Takes the type and body of the next message, if it is complete. A bad header is refused without waiting for more.
pub(crate) fn frame<'a>(input: &mut &'a [u8]) -> Result<Option<(BgpMessageType, &'a [u8])>, Error> {
    let Some([marker @ .., high, low, kind]) = input.first_chunk::<HEADER_LENGTH>().copied() else {
        return Ok(None);
    };
    if marker != [0xff; 16] {
        return Err(Error::Marker);
    }
    let kind = BgpMessageType::from_repr(kind).ok_or(Error::Type(kind))?;
    let length = u16::from_be_bytes([high, low]);
    let allowed = match kind {
        BgpMessageType::KeepAlive => 19..=19,
        BgpMessageType::Notification => 21..=BGP_MAX_MESSAGE_LENGTH,
        BgpMessageType::Update | BgpMessageType::RouteRefresh => 23..=BGP_MAX_MESSAGE_LENGTH,
        BgpMessageType::Open => 29..=BGP_MAX_MESSAGE_LENGTH,
    };
    if !allowed.contains(&length) {
        return Err(Error::Length(length));
    }
    let message = input.split_off(..usize::from(length));
    Ok(message.map(|it| (kind, &it[HEADER_LENGTH..])))
}

/// The router's OPEN.
pub(crate) struct Open {
    pub(crate) asn: u32,
    pub(crate) hold_time: u16,
    pub(crate) router_id: Ipv4Addr,
    pub(crate) families: Vec<AddressType>,
    pub(crate) four_octet_as: bool,
    pub(crate) graceful_restart: bool,
}

/// Capabilities that we cannot use must be ignored (RFC 5492). netgauze loses its position after one that it fails to
/// parse, so it gets them one at a time.
pub(crate) fn open(body: &[u8]) -> Result<Open, BgpOpenMessageParsingError> {
    let mut body = SliceReader::new(body);
    let without_parameters: [u8; 10] = body.read_padded(9)?;
    let fixed = BgpOpenMessage::parse(
        &mut SliceReader::new(&without_parameters),
        &mut BgpParsingContext::default(),
    )?;
    let (mut asn, mut families, mut graceful_restart) = (None, None::<Vec<_>>, false);
    // RFC 9072: the type 255 after any length but 0 selects two-octet lengths.
    let is_extended = matches!(body.peek_array(), Ok([1..=u8::MAX, u8::MAX]));
    if is_extended {
        body.read_u16_be()?;
    }
    let mut parameters = length_prefixed(&mut body, is_extended)?;
    while !parameters.is_empty() {
        let (offset, code) = (parameters.offset(), parameters.read_u8()?);
        if code != u8::from(BgpOpenMessageParameterType::Capability) {
            return Err(BgpParameterParsingError::UndefinedParameterType { offset, code }.into());
        }
        let mut capabilities = length_prefixed(&mut parameters, is_extended)?;
        while !capabilities.is_empty() {
            let [code, length] = capabilities.peek_array()?;
            let mut bytes = capabilities.take_slice(2 + usize::from(length))?;
            match BgpCapabilityCode::from_repr(code) {
                Some(BgpCapabilityCode::GracefulRestartCapability) => graceful_restart = true,
                Some(BgpCapabilityCode::MultiProtocolExtensions) => {
                    let families = families.get_or_insert_default();
                    if let Ok(BgpCapability::MultiProtocolExtensions(it)) =
                        BgpCapability::parse(&mut bytes)
                    {
                        families.push(it.address_type());
                    }
                }
                Some(BgpCapabilityCode::FourOctetAs) => {
                    let parsed =
                        BgpCapability::parse(&mut bytes).map_err(BgpParameterParsingError::from)?;
                    if let BgpCapability::FourOctetAs(it) = parsed {
                        asn = Some(it.asn4());
                    }
                }
                _ => {}
            }
        }
    }
    Ok(Open {
        asn: asn.unwrap_or(fixed.my_as().into()),
        hold_time: fixed.hold_time(),
        router_id: fixed.bgp_id(),
        families: families.unwrap_or_else(|| vec![AddressType::Ipv4Unicast]),
        four_octet_as: asn.is_some(),
        graceful_restart,
    })
}

fn length_prefixed<'a>(
    reader: &mut SliceReader<'a>,
    is_extended: bool,
) -> Result<SliceReader<'a>, ParseError> {
    let length = if is_extended {
        reader.read_u16_be()?
    } else {
        reader.read_u8()?.into()
    };
    reader.take_slice(length.into())
}

/// Checks the lengths of the withdrawn routes and the attributes. A fault within them may come from a distant
/// router, and must not end the session (RFC 7606).
pub(crate) fn check_update(body: &[u8]) -> Result<(), Error> {
    fn skip_field(bytes: &[u8]) -> Option<&[u8]> {
        let (length, rest) = bytes.split_first_chunk()?;
        rest.get(usize::from(u16::from_be_bytes(*length))..)
    }
    skip_field(body)
        .and_then(skip_field)
        .map(drop)
        .ok_or(Error::Update)
}

/// The requested family. Unknown families and subtypes are ignored (RFC 2918, RFC 7313).
pub(crate) fn route_refresh(body: &[u8]) -> Option<AddressType> {
    let message = BgpRouteRefreshMessage::parse(&mut SliceReader::new(body)).ok()?;
    (message.operation_type() == RouteRefreshSubcode::NormalRequest).then(|| message.address_type())
}

/// Describes a NOTIFICATION, also one with unknown codes.
pub(crate) fn notification(body: &[u8]) -> String {
    let [code, subcode, ref data @ ..] = *body else {
        return String::new();
    };
    let name = match (code, subcode) {
        (1, 1..) => MessageHeaderErrorSubCode::from_repr(subcode).map(|it| it.to_string()),
        (2, 1..) => OpenMessageErrorSubCode::from_repr(subcode).map(|it| it.to_string()),
        (3, 1..) => UpdateMessageErrorSubCode::from_repr(subcode).map(|it| it.to_string()),
        (6, _) => CeaseErrorSubCode::from_repr(subcode).map(|it| it.to_string()),
        _ => None,
    };
    let name = name.or_else(|| BgpErrorNotificationCode::from_repr(code).map(|it| it.to_string()));
    let summary = format!(
        "{code}/{subcode} ({})",
        name.as_deref().unwrap_or("unknown")
    );
    match (code, subcode, data) {
        (2, 2, _) => format!("{summary}: it expects this node in another AS"),
        (2, 6, _) => format!("{summary}: it requires a longer hold time"),
        // The administrator's reason (RFC 9003).
        (6, 2 | 4, [length @ 1..=u8::MAX, text @ ..]) => {
            let text = text.get(..usize::from(*length)).unwrap_or(text);
            format!("{summary}: {:?}", String::from_utf8_lossy(text))
        }
        _ => summary,
    }
}
