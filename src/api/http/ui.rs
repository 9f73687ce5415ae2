//! Serves the web page, and keeps stored values from acting as part of it.
//!
//! Every key is a path of the page's origin. A policy that trusted `'self'` for scripts would
//! therefore trust everybody who may write a key. The page is one document instead, with its style
//! and script inline and allowed by their hashes.

use std::sync::LazyLock;

use axum::{
    http::{
        HeaderValue, StatusCode,
        header::{
            ACCEPT, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, LOCATION,
            REFERRER_POLICY, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
        },
        request::Parts,
    },
    response::{IntoResponse as _, Response},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use sha2::{Digest as _, Sha256};

const STYLE: &str = include_str!("ui/style.css");

/// Script of the page. Its files form one module, and so share their names.
const SCRIPT: &str = concat!(
    include_str!("ui/text.js"),
    include_str!("ui/dom.js"),
    include_str!("ui/api.js"),
    include_str!("ui/chart.js"),
    include_str!("ui/cluster.js"),
    include_str!("ui/tree.js"),
    include_str!("ui/syntax.js"),
    include_str!("ui/value.js"),
    include_str!("ui/diff.js"),
    include_str!("ui/key.js"),
    include_str!("ui/folder.js"),
    include_str!("ui/live.js"),
    include_str!("ui/main.js"),
);

static DOCUMENT: LazyLock<String> = LazyLock::new(|| {
    include_str!("ui/page.html").replacen("</style>", &format!("{STYLE}</style>"), 1).replacen(
        "</script>",
        &format!("{SCRIPT}</script>"),
        1,
    )
});

static POLICY: LazyLock<String> = LazyLock::new(|| {
    // Browsers normalize line ends before they hash, and a checkout may have CRLF.
    let hash = |text: &str| STANDARD.encode(Sha256::digest(text.replace("\r\n", "\n")));
    format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; connect-src 'self'; \
         img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'",
        hash(SCRIPT),
        hash(STYLE),
    )
});

/// GET /-/ui
pub(super) fn page() -> Response {
    let headers = [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CONTENT_SECURITY_POLICY, POLICY.as_str()),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "same-origin"),
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, DOCUMENT.as_str()).into_response()
}

/// Returns whether a request for `/` comes from the address bar of a browser.
pub(super) fn is_visit(head: &Parts) -> bool {
    let accept = head.headers.get(ACCEPT).and_then(|accept| accept.to_str().ok());
    head.method.is_safe()
        && head.uri.query().is_none()
        && accept.is_some_and(|accept| accept.contains("text/html"))
}

/// Returns the redirect to the page.
pub(super) fn redirect() -> Response {
    (StatusCode::FOUND, [(LOCATION, "/-/ui")]).into_response()
}

/// Marks a response with stored data: browsers must not guess its type, and one that renders it
/// all the same must give it neither scripts nor this origin.
pub(super) fn inert(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, const { HeaderValue::from_static("nosniff") });
    headers.insert(CONTENT_SECURITY_POLICY, const { HeaderValue::from_static("sandbox") });
    response
}

/// Leaves only the challenge for a token in a 401 to a script. The one for a password would open
/// the browser's own dialog, and the browser would keep the password.
pub(super) fn adapt_challenge(head: &Parts, response: &mut Response) {
    if response.status() == StatusCode::UNAUTHORIZED
        && head.headers.contains_key("x-requested-with")
    {
        let bearer = HeaderValue::from_static("Bearer realm=\"metastore\"");
        response.headers_mut().insert(WWW_AUTHENTICATE, bearer);
    }
}
