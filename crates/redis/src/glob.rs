//! Redis glob patterns for keys and channels.

/// Whether the whole text matches the pattern. Supports `*`, `?`, `[abc]`, `[a-z]`, `[^a]`, and `\` to escape a character.
///
/// The worst-case time is proportional to `pattern.len() * text.len()`, because a mismatch backtracks only to the most recent `*`.
#[must_use]
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let mut pattern_index = 0;
    let mut text_index = 0;
    // For the most recent `*`: the pattern index after it, and the text index at which its match ends. After a mismatch, the `*`
    // absorbs one more byte, and matching resumes there.
    let mut star: Option<(usize, usize)> = None;
    while text_index < text.len() {
        if pattern.get(pattern_index) == Some(&b'*') {
            star = Some((pattern_index + 1, text_index));
            pattern_index += 1;
            continue;
        }
        if let Some(width) = match_element(&pattern[pattern_index..], text[text_index]) {
            pattern_index += width;
            text_index += 1;
            continue;
        }
        let Some((after_star, star_end)) = star else { return false };
        star = Some((after_star, star_end + 1));
        pattern_index = after_star;
        text_index = star_end + 1;
    }
    pattern[pattern_index..].iter().all(|&byte| byte == b'*')
}

/// Matches `byte` against the pattern's first element: a literal, an escape, `?` or a class. On a match, returns the length of
/// that element in the pattern.
fn match_element(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [] => None,
        [b'?', ..] => Some(1),
        [b'[', class @ ..] => {
            let (matched, width) = match_class(class, byte);
            matched.then_some(width + 1)
        }
        [b'\\', escaped, ..] => (*escaped == byte).then_some(2),
        [literal, ..] => (*literal == byte).then_some(1),
    }
}

/// Returns whether a byte is in a character class, and the length of the class including its `]`. `class` starts after the `[`.
/// An unclosed class extends to the end of the pattern, as in Redis.
fn match_class(class: &[u8], byte: u8) -> (bool, usize) {
    let negated = class.first() == Some(&b'^');
    let mut index = usize::from(negated);
    let mut found = false;
    loop {
        match &class[index..] {
            [] => return (found != negated, index),
            [b']', ..] => return (found != negated, index + 1),
            [b'\\', escaped, ..] => {
                found |= *escaped == byte;
                index += 2;
            }
            [low, b'-', high, ..] => {
                found |= (*low.min(high)..=*low.max(high)).contains(&byte);
                index += 3;
            }
            [literal, ..] => {
                found |= *literal == byte;
                index += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::matches;
    use proptest::prelude::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("", "", true),
            ("", "a", false),
            ("user:*", "user:1", true),
            ("user:*", "use:1", false),
            ("h?llo", "hello", true),
            ("h[ae]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-c]llo", "hbllo", true),
            ("h[c-a]llo", "hbllo", true),
            ("h\\*llo", "h*llo", true),
            ("h\\*llo", "hello", false),
            ("*a*b*c", "xxaxxbxxc", true),
            ("*a*b*c", "xxaxxcxxb", false),
            ("a[", "a[", false),
            ("[\\]]", "]", true),
            ("a**", "a", true),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn many_stars_do_not_take_exponential_time() {
        let (pattern, text) = ("*a".repeat(200) + "b", "a".repeat(20_000));
        assert!(!matches(pattern.as_bytes(), text.as_bytes()));
    }

    /// A brute-force reference implementation.
    fn naive(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([], []) => true,
            ([b'*', rest @ ..], _) => naive(rest, text) || (!text.is_empty() && naive(pattern, &text[1..])),
            ([first, rest @ ..], [byte, after @ ..]) => (*first == b'?' || first == byte) && naive(rest, after),
            _ => false,
        }
    }

    proptest! {
        #[test]
        fn matches_agrees_with_brute_force(pattern in "[ab*?]{0,8}", text in "[ab]{0,10}") {
            prop_assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), naive(pattern.as_bytes(), text.as_bytes()));
        }
    }
}
