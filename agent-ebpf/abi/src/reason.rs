//! Why something did not get through: one list for the programs that count it and for people who ask.
//!
//! Watches and changes nothing. Numbers are part of the maps' meaning, see [`VERSION`](crate::VERSION).

use crate::MAX_REASONS;

/// Declares [`Reason`], with what each is called and what it means.
macro_rules! reasons {
    ($($reason:ident = $number:literal, $name:literal, $words:literal;)+) => {
        /// Why something that was sent, or a connection that was asked for, did not get through.
        #[repr(u16)]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum Reason {
            $(#[doc = $words] $reason = $number,)+
        }

        impl Reason {
            /// All there are.
            pub const ALL: &[Self] = &[$(Self::$reason),+];

            /// Its name in metrics and on the command line.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$reason => $name,)+ }
            }

            /// What it means, for people.
            pub const fn words(self) -> &'static str {
                match self { $(Self::$reason => $words,)+ }
            }
        }

        $(const _: () = assert!($number < MAX_REASONS);)+
    };
}

reasons! {
    PolicyIngress = 0, "policy-ingress", "no ingress rule of the destination pod's NetworkPolicies allows it, or a ClusterNetworkPolicy denies it";
    PolicyEgress = 1, "policy-egress", "no egress rule of the source pod's NetworkPolicies allows it, or a ClusterNetworkPolicy denies it";
    NoConnection = 2, "no-connection", "a packet of an isolated pod belongs to no tracked connection";
    NoEndpoints = 3, "no-endpoints", "the Service has no ready endpoints";
    SourceRange = 4, "source-range", "the client is outside the Service's loadBalancerSourceRanges";
    ForeignSource = 5, "foreign-source", "a pod spoofed its source address";
    NotIpv4 = 6, "not-ipv4", "not IPv4, ARP or, with dual stack, IPv6";
    Malformed = 7, "malformed", "truncated packet, or an ICMP error about a packet that was never sent";
    Overlay = 8, "overlay", "a pod sent it to the VXLAN port";
    NoPort = 9, "no-port", "SNAT ports for the endpoint are exhausted";
    Expired = 10, "expired", "TTL exceeded";
    Unwritable = 11, "unwritable", "failed to rewrite the packet's addresses";
    NoLocalEndpoints = 12, "no-local-endpoints", "the Service has no endpoint on this node, and its traffic policy is Local";
    OfLink = 13, "of-link", "link-scoped IPv6 traffic of a pod, or the host's DHCP broadcast to a pod";
    ClosedInterface = 14, "closed-interface", "traffic for a pod, a ClusterIP or VXLAN arrived on an interface in closeInterfaces";
    TooBig = 15, "too-big", "the packet exceeds the MTU of its route, and cannot be fragmented";
    Unencrypted = 16, "unencrypted", "WireGuard is on, and traffic between nodes arrived or would have left in clear";
    TableFull = 17, "table-full", "the connection table is full, or the Service or namespace has used up its share";
    Untranslated = 18, "untranslated", "a pod of another node connected to a port that its own node does not know, so the policies of one of the two pods could not be checked";
}

impl Reason {
    /// The reason with a number.
    pub fn of(number: u16) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }

    /// Whether it is in the way of connections, and not of packets that belong to none.
    pub const fn refuses(self) -> bool {
        matches!(
            self,
            Self::PolicyIngress
                | Self::PolicyEgress
                | Self::NoEndpoints
                | Self::SourceRange
                | Self::NoPort
                | Self::TableFull
                | Self::Untranslated
                | Self::NoLocalEndpoints
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_found_by_their_numbers() {
        for reason in Reason::ALL {
            assert_eq!(Reason::of(*reason as u16), Some(*reason));
        }
        assert_eq!(Reason::of(u16::MAX), None);
    }
}
