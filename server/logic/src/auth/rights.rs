//! Decides what a user may do with keys.

use bytes::Bytes;
use quorate_proto::authpb::Permission;
use quorate_proto::authpb::permission::Type;

use super::{AuthError, AuthStore, Author, ROOT, User};
use crate::lease::Lessor;
use crate::mvcc::{DeleteRange, KeyRange, Op, Put, RangeEnd, Txn};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// Key ranges that neither overlap nor touch, ascending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ranges(Vec<(Bytes, End)>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Never,
}

impl Ranges {
    /// Merges the permissions that grant `access`.
    pub(super) fn of<'a>(
        permissions: impl Iterator<Item = &'a Permission>,
        access: Access,
    ) -> Self {
        let alone = if access == Access::Read { Type::Read } else { Type::Write };
        let kinds = [i32::from(alone), Type::Readwrite.into()];
        let range = |Permission { key, range_end, .. }: &Permission| {
            let end = match KeyRange::from_wire(key.clone(), range_end.clone()).end {
                RangeEnd::Single => End::Before([&key[..], b"\0"].concat().into()),
                RangeEnd::Before(end) => End::Before(end),
                RangeEnd::Unbounded => End::Never,
            };
            (key.clone(), end)
        };
        let granting = permissions.filter(|permission| kinds.contains(&permission.perm_type));
        let mut ranges: Vec<_> = granting.map(range).collect();
        ranges.sort();
        ranges.dedup_by(|(start, end), (_, previous_end)| {
            let touches = End::Before(start.clone()) <= *previous_end;
            if touches && end > previous_end {
                std::mem::swap(end, previous_end);
            }
            touches
        });
        Self(ranges)
    }

    /// Returns the end of the range that has `key`.
    fn end_around(&self, key: &[u8]) -> Result<&End, AuthError> {
        let begun = &self.0[..self.0.partition_point(|(start, _)| start[..] <= *key)];
        match begun.last() {
            Some((_, End::Before(end))) if end[..] <= *key => Err(AuthError::PermissionDenied),
            Some((_, end)) => Ok(end),
            None => Err(AuthError::PermissionDenied),
        }
    }
}

/// The permissions of an accepted caller. Each check fails with [`AuthError::PermissionDenied`].
#[derive(Clone, Copy, Debug)]
pub enum Rights<'a> {
    /// The caller has the role `root`, or authentication is disabled.
    All,
    Of {
        name: &'a str,
        user: &'a User,
    },
}

impl AuthStore {
    /// Returns what `author` may do now.
    ///
    /// # Errors
    /// The author is anonymous or no user, or has a token from before the user's present password.
    pub fn rights(&self, author: &Author) -> Result<Rights<'_>, AuthError> {
        if !self.is_enabled {
            return Ok(Rights::All);
        }
        let has_token = author.revision != 0;
        match self.users.get_key_value(&*author.name) {
            _ if author.name.is_empty() => Err(AuthError::UserEmpty),
            None if has_token => Err(AuthError::InvalidToken),
            None => Err(AuthError::PermissionDenied),
            Some((_, user)) if has_token && author.revision < user.since => {
                Err(AuthError::InvalidToken)
            }
            Some((_, user)) if user.has_role(ROOT) => Ok(Rights::All),
            Some((name, user)) => Ok(Rights::Of { name, user }),
        }
    }
}

impl<'a> Rights<'a> {
    pub fn root(self) -> Result<(), AuthError> {
        if matches!(self, Self::All) { Ok(()) } else { Err(AuthError::PermissionDenied) }
    }

    /// Returns `None` if no key is forbidden.
    fn ranges(self, access: Access) -> Option<&'a Ranges> {
        let Self::Of { user, .. } = self else { return None };
        Some(if access == Access::Read { &user.readable } else { &user.writable })
    }

    pub fn key(self, access: Access, key: &[u8]) -> Result<(), AuthError> {
        self.ranges(access).map_or(Ok(()), |ranges| ranges.end_around(key).map(drop))
    }

    /// Checks every possible key of a range, whether the key exists or not.
    pub fn range(self, access: Access, keys: &KeyRange) -> Result<(), AuthError> {
        let Some(ranges) = self.ranges(access) else { return Ok(()) };
        match (&keys.end, ranges.end_around(&keys.start)?) {
            (RangeEnd::Single, _) | (_, End::Never) => Ok(()),
            (RangeEnd::Before(end), End::Before(permitted)) if end <= permitted => Ok(()),
            _ => Err(AuthError::PermissionDenied),
        }
    }

    /// Checks all keys of a lease. Takes one step for each permitted range, however many keys the lease has.
    pub fn lease(self, access: Access, lease: i64, lessor: &Lessor) -> Result<(), AuthError> {
        let Some(ranges) = self.ranges(access) else { return Ok(()) };
        let mut from = &b""[..];
        while let Some(key) = lessor.first_key_from(lease, from) {
            let End::Before(end) = ranges.end_around(key)? else { break };
            from = end;
        }
        Ok(())
    }

    pub fn put(self, put: &Put, lessor: &Lessor) -> Result<(), AuthError> {
        self.key(Access::Write, &put.key)?;
        // A foreign key on a lease would keep the lease's owner from renewing it.
        self.lease(Access::Write, put.lease.unwrap_or(0), lessor)?;
        if put.prev_kv { self.key(Access::Read, &put.key) } else { Ok(()) }
    }

    pub fn delete(self, delete: &DeleteRange) -> Result<(), AuthError> {
        self.range(Access::Write, &delete.keys)?;
        if delete.prev_kv { self.range(Access::Read, &delete.keys) } else { Ok(()) }
    }

    /// Checks the compares and both branches, at every depth.
    pub fn txn(self, txn: &Txn, lessor: &Lessor) -> Result<(), AuthError> {
        txn.compares.iter().try_for_each(|compare| self.range(Access::Read, &compare.keys))?;
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
            Op::Range { query, .. } => self.range(Access::Read, &query.keys),
            Op::Put(put) => self.put(put, lessor),
            Op::DeleteRange(delete) => self.delete(delete),
            Op::Txn(nested) => self.txn(nested, lessor),
        })
    }
}
