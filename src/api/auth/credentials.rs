//! Credentials in the head of a request.

use std::sync::Arc;

use axum::http::{Extensions, HeaderMap, HeaderValue, header::AUTHORIZATION};
use base64::{Engine as _, engine::general_purpose::STANDARD};

use crate::{net::identity::TlsIdentity, proto::PASSWORD_METADATA};

/// Metadata with which etcd's Go client sends its token.
const TOKEN: &str = "token";

/// Scheme before a token, with exactly this spelling in etcd (`server/auth/store.go`).
const BEARER: &str = "Bearer ";

/// Credentials of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::api) enum Credentials {
    None,
    /// Token; an empty one is invalid.
    Token(String),
    Password {
        user: String,
        password: String,
    },
    /// Common name of the client's certificate.
    Certificate(Arc<str>),
}

impl Credentials {
    /// Returns the credentials of a gRPC call. A token takes precedence over a certificate.
    pub(in crate::api) fn of_call(headers: &HeaderMap, extensions: &Extensions) -> Self {
        let token = headers.get(TOKEN).or_else(|| headers.get(AUTHORIZATION));
        token.map_or_else(|| Self::of_certificate(extensions), Self::of_token)
    }

    /// Returns the credentials of a gRPC call that also takes a password.
    pub(in crate::api) fn of_call_with_password(
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Self {
        let password = headers.get(PASSWORD_METADATA);
        password.map_or_else(|| Self::of_call(headers, extensions), Self::of_authorization)
    }

    /// Returns the token in a header of etcd's API.
    pub(in crate::api) fn of_token(header: &HeaderValue) -> Self {
        let token = text(header);
        Self::Token(token.strip_prefix(BEARER).unwrap_or(token).to_owned())
    }

    /// Returns the credentials of a plain HTTP request.
    pub(in crate::api) fn of_request(headers: &HeaderMap, extensions: &Extensions) -> Self {
        let authorization = headers.get(AUTHORIZATION);
        authorization.map_or_else(|| Self::of_certificate(extensions), Self::of_authorization)
    }

    /// Takes `Basic` and `Bearer` in any letter case (RFC 9110, section 11.1).
    fn of_authorization(authorization: &HeaderValue) -> Self {
        let authorization = text(authorization).trim();
        match authorization.split_once(' ') {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("basic") => {
                let decoded = STANDARD.decode(rest.trim()).ok();
                let pair = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
                match pair.as_deref().and_then(|pair| pair.split_once(':')) {
                    Some((user, password)) => {
                        Self::Password { user: user.to_owned(), password: password.to_owned() }
                    }
                    None => Self::Token(String::new()),
                }
            }
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => {
                Self::Token(token.trim().to_owned())
            }
            _ => Self::Token(authorization.to_owned()),
        }
    }

    /// Returns the name that a client claims with a password.
    pub(in crate::api) fn claimed_name(&self) -> Option<&str> {
        match self {
            Self::Password { user, .. } => Some(user),
            Self::None | Self::Token(_) | Self::Certificate(_) => None,
        }
    }

    fn of_certificate(extensions: &Extensions) -> Self {
        let identity = extensions.get::<TlsIdentity>();
        match identity.and_then(|identity| identity.common_name.clone()) {
            Some(name) => Self::Certificate(name),
            None => Self::None,
        }
    }
}

fn text(value: &HeaderValue) -> &str {
    // No valid token contains other characters.
    value.to_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(given: &[(&'static str, &str)]) -> HeaderMap {
        let headers = given.iter().map(|(name, value)| {
            (axum::http::HeaderName::from_static(name), value.parse().expect("a value"))
        });
        headers.collect()
    }

    fn token(text: &str) -> Credentials {
        Credentials::Token(text.to_owned())
    }

    #[test]
    fn a_call_is_identified_by_its_token_before_its_certificate() {
        let mut extensions = Extensions::new();
        extensions.insert(TlsIdentity { has_certificate: true, common_name: Some("ann".into()) });
        let of =
            |given: &[(&'static str, &str)]| Credentials::of_call(&headers(given), &extensions);
        assert_eq!(of(&[]), Credentials::Certificate("ann".into()));
        assert_eq!(of(&[("token", "a.1")]), token("a.1"));
        assert_eq!(of(&[("authorization", "Bearer a.1")]), token("a.1"));
        assert_eq!(of(&[("authorization", "b.2"), ("token", "a.1")]), token("a.1"));
        assert_eq!(of(&[("token", "")]), token(""), "an empty token is wrong, not missing");
        assert_eq!(Credentials::of_call(&HeaderMap::new(), &Extensions::new()), Credentials::None);
    }

    #[test]
    fn a_plain_request_is_identified_by_a_password_or_a_token() {
        let of = |value| {
            Credentials::of_request(&headers(&[("authorization", value)]), &Extensions::new())
        };
        let password = |user: &str, password: &str| Credentials::Password {
            user: user.to_owned(),
            password: password.to_owned(),
        };
        assert_eq!(of("Basic YW5uOmE6Yg=="), password("ann", "a:b"));
        assert_eq!(of("basic  YW5uOg=="), password("ann", ""));
        assert_eq!(of("BEARER a.1"), token("a.1"));
        assert_eq!(of("a.1"), token("a.1"));
        for wrong in ["Basic ?", "Basic YW5u", "Basic"] {
            assert!(matches!(of(wrong), Credentials::Token(_)), "{wrong}");
        }
    }
}
