//! Who a container's process runs as, from the image's own passwd and group.
//!
//! Pure: takes the content of the two files, which need not be UTF-8.

pub(crate) mod files;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use pintle_util::reason;
use serde::{Deserialize, Serialize};

use crate::spec::{ResolvedUser, UserSpec};

/// Ids to run with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
    /// For `$HOME`.
    pub(crate) home: OsString,
}

impl Identity {
    pub(crate) fn ids(&self) -> ResolvedUser {
        ResolvedUser {
            uid: self.uid,
            gid: self.gid,
            groups: self.groups.clone(),
        }
    }
}

/// A number that is not a valid user or group ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid ID {0:.32}: expected 0 to 2147483647")]
pub struct IdOutOfRange(String);

/// The ID that one half of an image's `USER` spells; `None` for a name. As in containerd's `WithUser`, a number is
/// never taken for a name, however large it is.
pub fn numeric_id(text: &str) -> Result<Option<u32>, IdOutOfRange> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(None);
    }
    let id = text.parse::<i32>().ok().and_then(|id| id.try_into().ok());
    id.map(Some).ok_or_else(|| IdOutOfRange(text.to_owned()))
}

/// Why a process cannot run as the user of its spec.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UserError {
    #[error("unable to find user {name}: no matching entries in passwd file")]
    NoUser { name: String },
    #[error("unable to find group {name}: no matching entries in group file")]
    NoGroup { name: String },
    #[error(transparent)]
    OutOfRange(#[from] IdOutOfRange),
    #[error("{}", reason::NON_ROOT.with([&"would run as root"]))]
    Root,
}

struct Account<'a> {
    name: &'a [u8],
    uid: u32,
    gid: u32,
    home: &'a [u8],
}

/// The fields of each line.
fn records(file: &[u8]) -> impl Iterator<Item = impl Iterator<Item = &[u8]>> {
    let lines = file.split(|byte| *byte == b'\n');
    lines.map(|line| {
        line.strip_suffix(b"\r")
            .unwrap_or(line)
            .split(|byte| *byte == b':')
    })
}

fn number(field: &[u8]) -> Option<u32> {
    str::from_utf8(field).ok()?.parse().ok()
}

fn accounts(passwd: &[u8]) -> impl Iterator<Item = Account<'_>> {
    records(passwd).filter_map(|mut fields| {
        Some(Account {
            name: fields.next()?,
            uid: number(fields.nth(1)?)?,
            gid: number(fields.next()?)?,
            home: fields.nth(1).unwrap_or(b"/"),
        })
    })
}

fn groups(group: &[u8]) -> impl Iterator<Item = (&[u8], u32, &[u8])> {
    records(group).filter_map(|mut fields| {
        let name = fields.next()?;
        let gid = number(fields.nth(1)?)?;
        Some((name, gid, fields.next().unwrap_or_default()))
    })
}

/// Resolves a spec against the contents of /etc/passwd and /etc/group.
pub(crate) fn resolve(spec: &UserSpec, passwd: &[u8], group: &[u8]) -> Result<Identity, UserError> {
    let text = spec.user.as_deref().unwrap_or_default();
    let (user, wanted_group) = match text.split_once(':') {
        Some((user, group)) => (user, Some(group)),
        None => (text, None),
    };
    let account = if let Some(uid) = spec.uid {
        Err(uid)
    } else if user.is_empty() {
        Err(0)
    } else if let Some(uid) = numeric_id(user)? {
        Err(uid)
    } else {
        let account = accounts(passwd).find(|account| account.name == user.as_bytes());
        Ok(account.ok_or_else(|| UserError::NoUser {
            name: user.to_owned(),
        })?)
    };
    let account = match account {
        Ok(account) => Ok(account),
        Err(uid) => accounts(passwd)
            .find(|account| account.uid == uid)
            .ok_or(uid),
    };
    let (uid, default_gid, name, home) = match &account {
        Ok(account) => (account.uid, account.gid, Some(account.name), account.home),
        Err(uid) => (*uid, 0, None, &b"/"[..]),
    };
    let gid = match (spec.gid, wanted_group) {
        (Some(gid), _) => gid,
        // A user chosen by the pod does not inherit the image user's group.
        (None, Some(wanted)) if spec.uid.is_none() && !wanted.is_empty() => {
            let named = || groups(group).find(|(name, _, _)| *name == wanted.as_bytes());
            let gid = numeric_id(wanted)?.or_else(|| named().map(|(_, gid, _)| gid));
            gid.ok_or_else(|| UserError::NoGroup {
                name: wanted.to_owned(),
            })?
        }
        _ => default_gid,
    };
    let mut all = vec![gid];
    if let (Some(name), false) = (name, spec.strict_groups) {
        all.extend(
            groups(group)
                .filter(|(_, _, members)| {
                    members
                        .split(|byte| *byte == b',')
                        .any(|member| member == name)
                })
                .map(|(_, gid, _)| gid),
        );
    }
    all.extend(&spec.supplementary_groups);
    let mut seen = BTreeSet::new();
    all.retain(|gid| seen.insert(*gid));
    if uid == u32::MAX || seen.contains(&u32::MAX) {
        return Err(IdOutOfRange(u32::MAX.to_string()).into());
    }
    if spec.non_root && uid == 0 {
        return Err(UserError::Root);
    }
    Ok(Identity {
        uid,
        gid,
        groups: all,
        home: OsStr::from_bytes(home).to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nweb:x:101:102::/srv:/bin/false\n";
    const GROUP: &str = "root:x:0:\nwww:x:102:\nlogs:x:7:web,other\n";

    fn with(change: impl FnOnce(&mut UserSpec)) -> Result<Identity, UserError> {
        let mut spec = UserSpec::default();
        change(&mut spec);
        resolve(&spec, PASSWD.as_bytes(), GROUP.as_bytes())
    }

    #[test]
    fn nothing_means_root() {
        let identity = with(|_| {}).unwrap();
        assert_eq!(
            (identity.uid, identity.gid, identity.home.to_str().unwrap()),
            (0, 0, "/root")
        );
        assert_eq!(identity.groups, [0]);
    }

    #[test]
    fn names_and_homes_keep_their_bytes() {
        let passwd = b"r\xe9:x:0:0::/home/r\xe9:/bin/sh\r\n";
        let identity = resolve(
            &UserSpec::default(),
            passwd,
            b"a:x:1:r\xe8\nb:x:2:r\xe9\r\n",
        )
        .unwrap();
        assert_eq!(identity.home.as_bytes(), b"/home/r\xe9");
        assert_eq!(identity.groups, [0, 2]);
    }

    #[test]
    fn names_bring_their_groups() {
        let identity = with(|s| s.user = Some("web".to_owned())).unwrap();
        assert_eq!((identity.uid, identity.gid), (101, 102));
        assert_eq!(identity.groups, [102, 7]);
        let strict = with(|s| {
            s.user = Some("web".to_owned());
            s.strict_groups = true;
            s.supplementary_groups = vec![2000];
        })
        .unwrap();
        assert_eq!(strict.groups, [102, 2000]);
    }

    #[test]
    fn numbers_need_no_entry() {
        let identity = with(|s| s.user = Some("4711:www".to_owned())).unwrap();
        assert_eq!((identity.uid, identity.gid), (4711, 102));
        let number = with(|s| s.user = Some("101".to_owned())).unwrap();
        assert_eq!((number.gid, number.home.to_str().unwrap()), (102, "/srv"));
    }

    #[test]
    fn the_pod_overrides_the_image() {
        let identity = with(|s| {
            s.user = Some("web:logs".to_owned());
            s.uid = Some(1000);
        })
        .unwrap();
        assert_eq!((identity.uid, identity.gid), (1000, 0));
        let both = with(|s| {
            s.uid = Some(1000);
            s.gid = Some(3000);
        })
        .unwrap();
        assert_eq!((both.uid, both.gid), (1000, 3000));
    }

    #[test]
    fn a_number_is_never_a_name() {
        for sign in ["", "+", "-", "00", "+0"] {
            for number in (0..70).flat_map(|bits| [1_u128 << bits, (1 << bits) - 1]) {
                let text = format!("{sign}{number}");
                let spec = UserSpec {
                    user: Some(format!("{text}:{text}")),
                    non_root: true,
                    ..UserSpec::default()
                };
                let trap = format!("{text}:x:0:0::/:/bin/sh");
                let ids = resolve(&spec, trap.as_bytes(), trap.as_bytes())
                    .map(|it| [it.uid, it.gid].map(u128::from));
                let is_valid = sign != "-" && (1..1 << 31).contains(&number);
                assert_eq!(ids.ok(), is_valid.then_some([number; 2]), "{text}");
            }
        }
    }

    #[test]
    fn unknown_names_are_errors() {
        assert!(matches!(
            with(|s| s.user = Some("nobody".to_owned())),
            Err(UserError::NoUser { .. })
        ));
        assert!(matches!(
            with(|s| s.user = Some("web:nogroup".to_owned())),
            Err(UserError::NoGroup { .. })
        ));
    }
}
