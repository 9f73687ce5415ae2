//! Escapes stored data and the messages of servers, so that they cannot command a terminal.

/// Escapes the characters that command a terminal or reorder a line. JSON stays valid.
pub fn harmless(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\r' | '\t' => safe.extend(c.escape_default()),
            '\0'..='\x1f'
            | '\x7f'..='\u{9f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}' => {
                safe.push_str(&format!("\\u{:04x}", u32::from(c)));
            }
            _ => safe.push(c),
        }
    }
    safe
}

/// Returns bytes as text, with the escapes that shells read in `$'…'`.
pub fn shown(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(&harmless(&chunk.valid().replace('\\', "\\\\")));
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}
