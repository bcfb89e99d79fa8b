//! Converts the documents of RedisJSON 1.x to JSON text. That version saves a tree: each node is an integer that names its type,
//! followed by its value, or by the number of its children and then the children.

use super::module_fields::Field;
use crate::json::{Json, LEVELS_MAX, Number};
use crate::store::SLOT_WRITTEN_BYTES_MAX;

// Node types.
const NULL: u64 = 0x01;
const STRING: u64 = 0x02;
const FLOAT: u64 = 0x04;
const INTEGER: u64 = 0x08;
const BOOLEAN: u64 = 0x10;
const OBJECT: u64 = 0x20;
const ARRAY: u64 = 0x40;
/// A child of an object: a name, followed by a node.
const MEMBER: u64 = 0x80;

/// Returns the text of a document, or `None` if the document is invalid or exceeds a limit.
pub(super) fn to_text(fields: &mut impl Iterator<Item = Field>) -> Option<String> {
    let mut text = String::new();
    append_node(&mut text, fields, LEVELS_MAX)?;
    fields.next().is_none().then_some(text)
}

fn append_node(text: &mut String, fields: &mut impl Iterator<Item = Field>, levels: usize) -> Option<()> {
    let Field::Integer(kind) = fields.next()? else { return None };
    if kind == NULL {
        return append_scalar(text, &Json::Null);
    }
    match (kind, fields.next()?) {
        (STRING, Field::String(string)) => append_string(text, &string),
        (FLOAT, Field::Double(float)) => append_scalar(text, &Json::Number(Number::from_float(float)?)),
        (INTEGER, Field::Integer(bits)) => append_scalar(text, &Json::Number(Number::Integer(bits.cast_signed()))),
        (BOOLEAN, Field::String(digit)) => append_scalar(text, &Json::Boolean(digit == "1")),
        (OBJECT | ARRAY, Field::Integer(count)) if levels > 0 => {
            text.push(if kind == OBJECT { '{' } else { '[' });
            for index in 0..count {
                text.extend((index > 0).then_some(','));
                if kind == OBJECT {
                    let (Field::Integer(MEMBER), Field::String(name)) = (fields.next()?, fields.next()?) else {
                        return None;
                    };
                    append_string(text, &name)?;
                    text.push(':');
                }
                append_node(text, fields, levels - 1)?;
            }
            text.push(if kind == OBJECT { '}' } else { ']' });
            (text.len() <= SLOT_WRITTEN_BYTES_MAX).then_some(())
        }
        _ => None,
    }
}

fn append_string(text: &mut String, string: &[u8]) -> Option<()> {
    append_scalar(text, &Json::String(str::from_utf8(string).ok()?.into()))
}

fn append_scalar(text: &mut String, scalar: &Json<'_>) -> Option<()> {
    text.push_str(&scalar.to_text(SLOT_WRITTEN_BYTES_MAX.checked_sub(text.len())?).ok()?);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use Field::{Double, Integer};

    fn string(bytes: &'static [u8]) -> Field {
        Field::String(bytes.into())
    }

    #[test]
    fn nodes_of_every_type_are_converted() {
        let fields = [
            vec![Integer(OBJECT), Integer(2), Integer(MEMBER), string(b"a\"b"), Integer(ARRAY), Integer(6)],
            vec![Integer(NULL), Integer(BOOLEAN), string(b"1"), Integer(BOOLEAN), string(b"0")],
            vec![Integer(INTEGER), Integer(u64::MAX), Integer(FLOAT), Double(2.0), Integer(STRING), string(b"\n")],
            vec![Integer(MEMBER), string(b""), Integer(OBJECT), Integer(0)],
        ];
        let text = to_text(&mut fields.into_iter().flatten());
        assert_eq!(text.as_deref(), Some(r#"{"a\"b":[null,true,false,-1,2.0,"\n"],"":{}}"#));
    }

    #[test]
    fn invalid_documents_are_rejected() {
        for fields in [
            vec![Integer(ARRAY), Integer(u64::MAX), Integer(NULL)],
            vec![Integer(NULL), Integer(NULL)],
            vec![Integer(OBJECT), Integer(1), Integer(STRING), string(b"a"), Integer(NULL)],
            vec![Integer(STRING), string(b"\xff")],
            vec![Integer(FLOAT), Double(f64::INFINITY)],
        ] {
            assert_eq!(to_text(&mut fields.into_iter()), None);
        }
        let mut endless_nesting = [ARRAY, 1].into_iter().cycle().map(Integer);
        assert_eq!(to_text(&mut endless_nesting), None);
    }
}
