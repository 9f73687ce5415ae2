//! Handles `GET /-/user`: who has sent the request, and what that user may do.

use axum::{http::StatusCode, response::Response};
use serde::{Serialize, Serializer, ser::SerializeMap as _};

use super::{Api, pair, refusal::json};
use crate::proto::authpb::{Permission, permission::Type};

#[derive(Serialize)]
struct UserView<'a> {
    /// `None` while authentication is off.
    name: Option<&'a str>,
    roles: &'a [String],
    permissions: Vec<PermissionView>,
}

struct PermissionView(Permission);

impl Serialize for PermissionView {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(permission) = self;
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("read", &(permission.perm_type() != Type::Write))?;
        map.serialize_entry("write", &(permission.perm_type() != Type::Read))?;
        pair::entry(&mut map, "key", "key_base64", &permission.key)?;
        pair::entry(&mut map, "range_end", "range_end_base64", &permission.range_end)?;
        map.end()
    }
}

/// Answers from this member's own state, so that the web page opens without a quorum.
pub(super) fn answer(api: &Api) -> Response {
    let auth = api.handle.auth();
    let name = api.requester.name();
    let roles = name.and_then(|name| auth.user(name)).map_or(&[][..], |user| user.roles());
    let permissions = roles.iter().filter_map(|role| auth.permissions(role)).flatten();
    let permissions = permissions.map(PermissionView).collect();
    json(StatusCode::OK, &UserView { name, roles, permissions })
}
