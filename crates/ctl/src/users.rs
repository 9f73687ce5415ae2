//! `user`, `role` and `auth`.

use std::path::Path;

use metastore_proto::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb as pb,
};
use prost::Message;
use serde_json::json;

use crate::{
    args::{self, Raw},
    client::{Client, Mode},
    error::{Error, Result, local},
    json,
    keys::read_file,
    output::{Output, is_interactive, word},
    scan::Span,
};

#[derive(Debug, Clone, clap::Args)]
pub struct Named {
    /// Name of the user or role.
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
}

#[derive(Debug, Clone, clap::Args)]
pub struct UserRole {
    /// Name of the user.
    name: String,
    /// Name of the role.
    role: String,
}

#[derive(Debug, Clone, clap::Subcommand)]
pub enum User {
    /// Add a user. Asks for the password, or reads it from standard input.
    Add {
        #[command(flatten)]
        named: Named,
        /// Add a user who logs in only with a certificate.
        #[arg(long)]
        no_password: bool,
    },
    /// Delete a user.
    #[command(alias = "delete", visible_alias = "rm")]
    Del(Named),
    /// List the users.
    #[command(visible_alias = "ls")]
    List,
    /// List the roles of a user.
    Get(Named),
    /// Change a password. Asks for it, or reads it from standard input.
    Passwd(Named),
    /// Give a role to a user.
    #[command(alias = "grant-role")]
    Grant(UserRole),
    /// Take a role from a user.
    #[command(alias = "revoke-role")]
    Revoke(UserRole),
}

impl User {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        match self {
            Self::Add { named: Named { name }, no_password } => {
                // etcdctl takes NAME:PASSWORD here, which would publish the password as a name.
                if name.contains(':') && !no_password {
                    let remedy = "give only the name, and type or pipe in the password";
                    return Err(Error::usage("the name contains a colon", remedy));
                }
                let password = if no_password { String::new() } else { new_password()? };
                let options = Some(UserAddOptions { no_password });
                let add = pb::AuthUserAddRequest { name, password, options, ..Default::default() };
                change(client, out, "UserAdd", add, "user added").await
            }
            Self::Del(Named { name }) => {
                let request = pb::AuthUserDeleteRequest { name };
                change(client, out, "UserDelete", request, "user deleted").await
            }
            Self::List => {
                let all: pb::AuthUserListResponse =
                    client.call(Mode::Read, "Auth/UserList", ()).await?;
                names(out, "user", &all.users)
            }
            Self::Get(Named { name }) => {
                let user: pb::AuthUserGetResponse = client
                    .call(Mode::Read, "Auth/UserGet", pb::AuthUserGetRequest { name })
                    .await?;
                names(out, "role", &user.roles)
            }
            Self::Passwd(Named { name }) => {
                let (password, hashed_password) = (new_password()?, String::new());
                let request = pb::AuthUserChangePasswordRequest { name, password, hashed_password };
                change(client, out, "UserChangePassword", request, "password changed").await
            }
            Self::Grant(UserRole { name, role }) => {
                let request = pb::AuthUserGrantRoleRequest { user: name, role };
                change(client, out, "UserGrantRole", request, "role granted").await
            }
            Self::Revoke(UserRole { name, role }) => {
                let request = pb::AuthUserRevokeRoleRequest { name, role };
                change(client, out, "UserRevokeRole", request, "role revoked").await
            }
        }
    }
}

fn new_password() -> Result<String> {
    let password = if is_interactive() {
        let ask = |prompt| rpassword::prompt_password(prompt).map_err(local("ask for a password"));
        let first = ask("New password: ")?;
        if first != ask("New password again: ")? {
            return Err(Error::failed("the passwords differ", "type the same one twice"));
        }
        first
    } else {
        let text = String::from_utf8(read_file(Path::new("-"))?.into()).unwrap_or_default();
        text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned()
    };
    if password.is_empty() || password.contains('\n') {
        return Err(Error::usage(
            "the password is not one line of UTF-8",
            "type it, or pipe it in",
        ));
    }
    Ok(password)
}

#[derive(Debug, Clone, clap::Args)]
pub struct Keys {
    /// The key, or the prefix.
    #[arg(value_name = "KEY", required_unless_present = "all")]
    target: Option<Raw>,
    /// Select all keys that begin with KEY.
    #[arg(long)]
    prefix: bool,
    /// Select every key.
    #[arg(long)]
    all: bool,
    /// Select the keys from KEY to before this one.
    #[arg(long, value_name = "KEY", conflicts_with_all = ["prefix", "all"])]
    range_end: Option<Raw>,
}

impl Keys {
    fn span(self) -> Result<Span> {
        if self.prefix || self.all {
            return Ok(Span::prefix(&args::guarded_prefix(self.target, self.all)?));
        }
        let key = self.target.unwrap_or_default().key()?;
        Ok(Span { key, end: self.range_end.unwrap_or_default().0 })
    }
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub enum Right {
    Read,
    Write,
    Readwrite,
}

#[derive(Debug, Clone, clap::Subcommand)]
pub enum Role {
    /// Add a role.
    Add(Named),
    /// Delete a role.
    #[command(alias = "delete", visible_alias = "rm")]
    Del(Named),
    /// List the roles.
    #[command(visible_alias = "ls")]
    List,
    /// List the permissions of a role.
    Get(Named),
    /// Let a role read or write keys.
    #[command(alias = "grant-permission")]
    Grant {
        /// Name of the role.
        name: String,
        /// Access that the role gets.
        #[arg(value_enum, ignore_case = true)]
        permission: Right,
        #[command(flatten)]
        keys: Keys,
    },
    /// Take a permission from a role.
    #[command(alias = "revoke-permission")]
    Revoke {
        /// Name of the role.
        name: String,
        #[command(flatten)]
        keys: Keys,
    },
}

impl Role {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        match self {
            Self::Add(Named { name }) => {
                change(client, out, "RoleAdd", pb::AuthRoleAddRequest { name }, "role added").await
            }
            Self::Del(Named { name }) => {
                let request = pb::AuthRoleDeleteRequest { role: name };
                change(client, out, "RoleDelete", request, "role deleted").await
            }
            Self::List => {
                let all: pb::AuthRoleListResponse =
                    client.call(Mode::Read, "Auth/RoleList", ()).await?;
                names(out, "role", &all.roles)
            }
            Self::Get(Named { name: role }) => {
                let role: pb::AuthRoleGetResponse = client
                    .call(Mode::Read, "Auth/RoleGet", pb::AuthRoleGetRequest { role })
                    .await?;
                role.perm.iter().try_for_each(|permission| print_permission(out, permission))
            }
            Self::Grant { name, permission, keys } => {
                let Span { key, end: range_end } = keys.span()?;
                let kind = match permission {
                    Right::Read => Type::Read,
                    Right::Write => Type::Write,
                    Right::Readwrite => Type::Readwrite,
                };
                let perm = Some(Permission { perm_type: kind.into(), key, range_end });
                let request = pb::AuthRoleGrantPermissionRequest { name, perm };
                change(client, out, "RoleGrantPermission", request, "permission granted").await
            }
            Self::Revoke { name, keys } => {
                let Span { key, end: range_end } = keys.span()?;
                let request = pb::AuthRoleRevokePermissionRequest { role: name, key, range_end };
                change(client, out, "RoleRevokePermission", request, "permission revoked").await
            }
        }
    }
}

/// Prints a permission in the words that grant it.
fn print_permission(out: &mut Output, permission: &Permission) -> Result<()> {
    let Permission { key, range_end, .. } = permission;
    let right = permission.perm_type().as_str_name().to_lowercase();
    let keys = match (&key[..], &range_end[..]) {
        ([] | [0], [0]) => "--all".into(),
        (_, []) => word(key),
        (_, end) if Span::prefix(key).end == end => format!("{} --prefix", word(key)),
        (_, end) => format!("{} --range-end {}", word(key), word(end)),
    };
    let object = json::with(json!({"permission": right}), "key", key);
    out.report(&format!("{right} {keys}"), &json::with(object, "range_end", range_end))
}

#[derive(Debug, Clone, clap::Subcommand)]
pub enum Auth {
    /// Require a login. The user root must exist and have the role root.
    Enable,
    /// Serve everybody without a login.
    Disable,
    /// Show whether a login is required.
    Status,
}

impl Auth {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        match self {
            Self::Enable => change(client, out, "AuthEnable", (), "authentication enabled").await,
            Self::Disable => {
                change(client, out, "AuthDisable", (), "authentication disabled").await
            }
            Self::Status => {
                let pb::AuthStatusResponse { enabled, .. } =
                    client.call(Mode::Read, "Auth/AuthStatus", ()).await?;
                out.report(
                    if enabled { "enabled" } else { "disabled" },
                    &json!({"enabled": enabled}),
                )
            }
        }
    }
}

async fn change(
    client: &mut Client,
    out: &mut Output,
    method: &str,
    request: impl Message + Clone + 'static,
    done: &str,
) -> Result<()> {
    let () = client.call(Mode::Write, &format!("Auth/{method}"), request).await?;
    out.report(done, &json!({"result": done}))
}

fn names(out: &mut Output, field: &str, names: &[String]) -> Result<()> {
    names.iter().try_for_each(|name| out.report(name, &json!({field: name})))
}
