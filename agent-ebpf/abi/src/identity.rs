//! Rule sets that match pods and nodes by identity, so that their size does not depend on how many there are.
//!
//! ```text
//!   rule set, address  ──longest prefix──▶  table
//!   directory, address ──────────────────▶  identity, or ANONYMOUS
//!   table, identity    ──or its default──▶  set of ports
//! ```
//! Tables and directories are entries of `REMOTES` like rule sets, under numbers that no rule set has. A table's key has
//! the identity in place of an IPv4 address.

/// The lowest number of a directory or a table. Rule sets and sets of ports have lower ones.
pub const FIRST: u32 = 1 << 30;
/// The distance between two directories. The numbers in between are those of the first one's tables.
pub const SPAN: u32 = 1 << 20;
/// The lowest identity.
pub const FIRST_IDENTITY: u32 = 2 * FIRST;
/// In place of an identity: the directory does not have the address.
pub const ANONYMOUS: u32 = crate::NO_PORT;

/// Whether a number is that of a directory or a table.
#[inline]
pub const fn is_indirect(number: u32) -> bool {
    number >> 30 == 1
}

/// The directory that gives the identities of a table.
#[inline]
pub const fn directory_of(table: u32) -> u32 {
    table & !(SPAN - 1)
}
