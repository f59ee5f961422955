//! The host's own netfilter rules: whether any could stop an external client, and when they change.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use libc::NETLINK_NETFILTER;
use rtnetlink::sys::{Socket, SocketAddr};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Interval, MissedTickBehavior};

use super::uapi::{
    NF_INET_FORWARD, NF_INET_LOCAL_IN, NF_INET_LOCAL_OUT, NFPROTO_INET, NFPROTO_NETDEV,
    NFT_MSG_DELCHAIN, NFTA_CHAIN_HOOK, NFTA_CHAIN_NAME, NFTA_CHAIN_POLICY, NFTA_CHAIN_TABLE,
    NFTA_CHAIN_TYPE, NFTA_HOOK_HOOKNUM, NFTA_RULE_CHAIN, NFTA_RULE_EXPRESSIONS, NFTA_RULE_TABLE,
};
use super::{
    Attributes, Batch, DELETE_TABLE, DROP, GENERIC_HEADER, GET_CHAIN, GET_RULE, IPV4, IPV6,
    NEW_CHAIN, NEW_RULE, NEW_TABLE, SUBSYSTEM, UNSPECIFIED, is_own_table, table_of,
};
use crate::iptables::{self, LegacyState};
use crate::netlink::raw;
use crate::sys;

const DELETE_CHAIN: u16 = (SUBSYSTEM << 8) | NFT_MSG_DELCHAIN;
const DELETE_RULE: u16 = NEW_RULE + 2;
/// The deletion fails unless the table or chain is empty.
const NLM_F_NONREC: u16 = 0x100;
const NFNLGRP_NFTABLES: u32 = 7;
/// How often the tables of iptables-legacy are looked at.
const LEGACY_INTERVAL: Duration = Duration::from_secs(1);

/// A chain that is attached to a hook.
struct BaseChain<'a> {
    family: u8,
    table: &'a str,
    name: &'a str,
    hook: u32,
    is_nat: bool,
    policy_drops: bool,
}

impl<'a> BaseChain<'a> {
    fn parse(payload: &'a [u8]) -> Option<Self> {
        let attribute = |kind| raw::attribute(payload, GENERIC_HEADER, kind);
        let string = |kind| raw::string(payload, GENERIC_HEADER, kind);
        let word = |value: &[u8]| raw::u32_at(value, 0).map(u32::from_be);
        let hook = attribute(NFTA_CHAIN_HOOK)?;
        Some(Self {
            family: *payload.first()?,
            table: string(NFTA_CHAIN_TABLE)?,
            name: string(NFTA_CHAIN_NAME)?,
            hook: raw::attribute(hook, 0, NFTA_HOOK_HOOKNUM).and_then(word)?,
            is_nat: string(NFTA_CHAIN_TYPE) == Some("nat"),
            policy_drops: attribute(NFTA_CHAIN_POLICY).and_then(word) == Some(DROP),
        })
    }

    /// Whether it filters where the programs' fast path does not go.
    fn is_bypassed(&self) -> bool {
        let is_on_path = match self.family {
            NFPROTO_INET | IPV4 | IPV6 => {
                !matches!(self.hook, NF_INET_LOCAL_IN | NF_INET_LOCAL_OUT)
            }
            family => family == NFPROTO_NETDEV,
        };
        is_on_path && !self.is_nat && !is_own_table(self.table)
    }

    /// Whether it has any rule but the jump to an instance's accept rule.
    fn has_rules(&self) -> io::Result<bool> {
        let mut request = Attributes(vec![self.family, 0, 0, 0]);
        request.string(NFTA_RULE_TABLE, self.table);
        request.string(NFTA_RULE_CHAIN, self.name);
        // The name of a jump's target is the last string of its rule, and ends with a NUL.
        let names_own_chain = |expressions: &[u8]| {
            let mut strings = expressions.split(|it| *it == 0).filter(|it| !it.is_empty());
            let last = strings.next_back().and_then(|it| str::from_utf8(it).ok());
            last.is_some_and(iptables::is_own_chain)
        };
        let is_own_jump = |rule: &Vec<u8>| {
            raw::attribute(rule, GENERIC_HEADER, NFTA_RULE_EXPRESSIONS).is_some_and(names_own_chain)
        };
        let rules = raw::dump(NETLINK_NETFILTER, GET_RULE, &request.0)?;
        Ok(!rules.iter().all(is_own_jump))
    }
}

fn chains(family: u8) -> io::Result<Vec<Vec<u8>>> {
    raw::dump(NETLINK_NETFILTER, GET_CHAIN, &[family, 0, 0, 0])
}

/// Whether the calling thread's network namespace has a filter that forwarded packets pass. True if that is unknown.
pub(crate) fn has_rules() -> bool {
    let has_nftables = |chains: Vec<Vec<u8>>| {
        let base = chains.iter().filter_map(|it| BaseChain::parse(it));
        base.filter(BaseChain::is_bypassed)
            .any(|it| it.policy_drops || it.has_rules().unwrap_or(true))
    };
    LegacyState::read().may_filter() || chains(UNSPECIFIED).map_or(true, has_nftables)
}

/// Removes an instance's [accept rules](iptables::accept), and the tables that existed only for them.
pub(crate) fn remove_accept_rules(instance: &str) -> io::Result<()> {
    iptables::for_each_tool(|tool| {
        if iptables::accept::remove(tool, instance)? && !tool.is_legacy() {
            remove_unused_filter(tool.is_ipv6)?;
        }
        Ok(())
    })
}

/// Removes the table `filter` that iptables-nft has created for the accept rule, unless it has any effect or other content.
fn remove_unused_filter(is_ipv6: bool) -> io::Result<()> {
    const TABLE: &str = "filter";
    let family = if is_ipv6 { IPV6 } else { IPV4 };
    let chains = chains(family)?;
    let mut base = chains.iter().filter_map(|it| BaseChain::parse(it));
    let Some(chain) =
        base.find(|it| it.table == TABLE && it.hook == NF_INET_FORWARD && !it.policy_drops)
    else {
        return Ok(());
    };
    let mut batch = Batch {
        family,
        ..Batch::default()
    };
    batch.message(DELETE_CHAIN, NLM_F_NONREC, |it| {
        it.string(NFTA_CHAIN_TABLE, TABLE);
        it.string(NFTA_CHAIN_NAME, chain.name);
    });
    batch.message(DELETE_TABLE, NLM_F_NONREC, |it| it.string(1, TABLE));
    match batch.commit() {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(()),
        result => result,
    }
}

/// The notifications of nf_tables.
#[derive(Debug)]
pub(crate) struct Subscription(Option<(Socket, AsyncFd<OwnedFd>)>);

impl Subscription {
    /// Subscribes in the calling thread's network namespace. The pod network reports a kernel without nf_tables.
    pub(crate) fn open() -> Self {
        let subscribe = || -> io::Result<_> {
            let socket = Socket::new(NETLINK_NETFILTER)?;
            socket.bind(&SocketAddr::new(0, 1 << (NFNLGRP_NFTABLES - 1)))?;
            socket.set_nonblocking(true)?;
            let readiness = sys::watch(socket.as_fd().try_clone_to_owned()?, Interest::READABLE)?;
            Ok((socket, readiness))
        };
        let warn = |error: &io::Error| tracing::warn!(%error, "failed to watch nf_tables");
        Self(subscribe().inspect_err(warn).ok())
    }

    /// The next datagram; `None`: some were lost. Cancel safe.
    pub(crate) async fn next(&self) -> io::Result<Option<Vec<u8>>> {
        match &self.0 {
            Some((socket, readiness)) => raw::receive(socket, readiness).await,
            None => std::future::pending().await,
        }
    }

    /// Drops the queued datagrams.
    fn discard(&self) {
        if let Some((socket, _)) = &self.0 {
            while socket.recv_from_full().is_ok() {}
        }
    }
}

/// Waits for changes of the host's tables, chains and rules.
pub(crate) struct RuleMonitor {
    nftables: Subscription,
    legacy: LegacyState,
    interval: Interval,
}

impl RuleMonitor {
    pub(crate) fn open() -> Self {
        let mut interval = tokio::time::interval(LEGACY_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            nftables: Subscription::open(),
            legacy: LegacyState::read(),
            interval,
        }
    }

    /// Returns after a change, or if one may have been missed. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        let is_foreign = |message: raw::Message<'_>| {
            matches!(
                message.kind,
                NEW_TABLE | DELETE_TABLE | NEW_CHAIN | DELETE_CHAIN | NEW_RULE | DELETE_RULE
            ) && !table_of(message.payload).is_some_and(is_own_table)
        };
        loop {
            let has_changed = tokio::select! {
                datagram = self.nftables.next() => match datagram {
                    Ok(Some(datagram)) => raw::messages(&datagram).any(is_foreign),
                    Ok(None) | Err(_) => true,
                },
                _ = self.interval.tick() => {
                    std::mem::replace(&mut self.legacy, LegacyState::read()) != self.legacy
                }
            };
            if has_changed {
                // The caller reads the rules next, which covers them.
                self.nftables.discard();
                return;
            }
        }
    }
}
