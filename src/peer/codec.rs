//! Encodings that follow from the declaration of a message: its number, then its fields in order.
//!
//! [`Codec`] writes fixed-width integers. `StepRequest` and `ServerRequest` use [`Wire`], which writes varints. Declaring a field
//! as `name: Type as Format` overrides the encoding of its type with that [`FieldFormat`].

use bytes::{BufMut, BytesMut};

use redynamo_base::codec::{DecodeError, Decoded, Reader, put_varint};
use redynamo_base::wire::Wire;

/// The wire encoding of a message or of one of its fields.
pub(super) trait Codec: Sized {
    fn put(&self, out: &mut BytesMut);

    fn read(reader: &mut Reader) -> Decoded<Self>;
}

/// An enum whose variants are identified by their first byte.
pub(super) trait Variants: Sized {
    fn has_number(number: u8) -> bool;

    /// Decodes the fields of the variant whose tag byte is `number`.
    fn read_variant(number: u8, reader: &mut Reader) -> Decoded<Self>;
}

/// An encoding for fields of type `T`.
pub(super) trait FieldFormat<T> {
    fn put(value: &T, out: &mut BytesMut);

    fn read(reader: &mut Reader) -> Decoded<T>;
}

/// Implements [`Codec`] from a list of fields, or from an encoding and a decoding expression. The form `Name for Type` instead
/// declares `Name` as an alternative encoding ([`FieldFormat`]) of `Type`.
macro_rules! codec {
    (@call $method:ident $args:tt) => { $crate::codec::Codec::$method $args };
    (@call $method:ident $args:tt $format:ty) => {
        <$format as $crate::codec::FieldFormat<_>>::$method $args
    };
    (struct $name:ident { $($field:ident $(as $format:ty)?),* }) => {
        $crate::codec::codec!(
            $name,
            |it, out| { $($crate::codec::codec!(@call put(&it.$field, out) $($format)?);)* },
            |reader| $name { $($field: $crate::codec::codec!(@call read(reader) $($format)?)?),* }
        );
    };
    (enum $name:ident: $label:literal {
        $($number:literal => $variant:ident
            $({ $($field:ident $(as $format:ty)?),* })?
            $(( $($item:ident $(as $item_format:ty)?),* ))?,)*
    } $(irregular($put:expr, $read:expr) { $($irregular:literal)* })?) => {
        $crate::codec::codec!(
            $name,
            |it, out| match it {
                $($name::$variant $({ $($field),* })? $(( $($item),* ))? => {
                    bytes::BufMut::put_u8(out, $number);
                    $($($crate::codec::codec!(@call put($field, out) $($format)?);)*)?
                    $($($crate::codec::codec!(@call put($item, out) $($item_format)?);)*)?
                })*
                $(irregular => $put(irregular, out),)?
            },
            |reader| $crate::codec::Variants::read_variant(reader.u8()?, reader)?
        );

        impl $crate::codec::Variants for $name {
            fn has_number(number: u8) -> bool {
                [$($number,)* $($($irregular,)*)?].contains(&number)
            }

            fn read_variant(number: u8, reader: &mut ::redynamo_base::codec::Reader) -> ::redynamo_base::codec::Decoded<Self> {
                match number {
                    $($number => Ok($name::$variant
                        $({ $($field: $crate::codec::codec!(@call read(reader) $($format)?)?),* })?
                        $(( $($crate::codec::codec!(@call read(reader) $($item_format)?)?),* ))?
                    ),)*
                    $($($irregular)|* => $read(number, reader),)?
                    _ => Err(::redynamo_base::codec::DecodeError::Unknown($label)),
                }
            }
        }
    };
    ($format:ident for $type:ty, |$it:ident, $out:ident| $put:expr, |$reader:ident| $read:expr) => {
        struct $format;

        impl $crate::codec::FieldFormat<$type> for $format {
            fn put($it: &$type, $out: &mut bytes::BytesMut) {
                $put
            }

            fn read($reader: &mut ::redynamo_base::codec::Reader) -> ::redynamo_base::codec::Decoded<$type> {
                let value = $read;
                Ok(value)
            }
        }
    };
    ($type:ty, |$it:ident, $out:ident| $put:expr, |$reader:ident| $read:expr) => {
        impl $crate::codec::Codec for $type {
            fn put(&self, $out: &mut bytes::BytesMut) {
                let $it = self;
                $put
            }

            fn read($reader: &mut ::redynamo_base::codec::Reader) -> ::redynamo_base::codec::Decoded<Self> {
                let value = $read;
                Ok(value)
            }
        }
    };
}
pub(super) use codec;

/// Declares a message enum and its encoding. Each variant is written as `tag => Variant`, with its fields in wire order.
///
/// `enum Name: Wire` implements [`Wire`]. `enum Name: "label"` implements [`Codec`]; the label appears in the error for an
/// unknown tag. Variants that pack fields into their tag or into flag bits are declared `irregular`, and have hand-written encode
/// and decode functions.
macro_rules! messages {
    ($(#[$meta:meta])* $vis:vis enum $name:ident: Wire {
        $($(#[$doc:meta])* $number:literal => $variant:ident
            $({ $($(#[$field_doc:meta])* $field:ident: $type:ty),* $(,)? })?,)*
    }) => {
        $(#[$meta])*
        $vis enum $name {
            $($(#[$doc])* $variant $({ $($(#[$field_doc])* $field: $type),* })?,)*
        }
        wire!(enum $name { $($number => $variant { $($($field),*)? },)* });
    };
    ($(#[$meta:meta])* $vis:vis enum $name:ident: $label:literal {
        $($(#[$doc:meta])* $number:literal => $variant:ident
            $({ $($(#[$field_doc:meta])* $field:ident: $type:ty $(as $format:ty)?),* $(,)? })?
            $(( $($item:ident: $item_type:ty $(as $item_format:ty)?),* ))?,)*
    } $(irregular($put:expr, $read:expr) {
        $($(#[$other_doc:meta])* $($other_number:literal)|+ => $other:ident $fields:tt,)*
    })?) => {
        $(#[$meta])*
        $vis enum $name {
            $($(#[$doc])* $variant $({ $($(#[$field_doc])* $field: $type),* })? $(( $($item_type),* ))?,)*
            $($($(#[$other_doc])* $other $fields,)*)?
        }
        $crate::codec::codec!(enum $name: $label {
            $($number => $variant $({ $($field $(as $format)?),* })? $(( $($item $(as $item_format)?),* ))?,)*
        } $(irregular($put, $read) { $($($other_number)+)* })?);
    };
}
pub(super) use messages;

/// Selects the varint-based [`Wire`] encoding for a field.
pub(super) struct Compact;

impl<T: Wire> FieldFormat<T> for Compact {
    fn put(value: &T, out: &mut BytesMut) {
        value.encode(out);
    }

    fn read(reader: &mut Reader) -> Decoded<T> {
        T::decode(reader)
    }
}

/// An optional field at the end of a message. It takes no bytes when it is absent.
pub(super) struct Trailing;

impl<T: Codec> FieldFormat<Option<T>> for Trailing {
    fn put(value: &Option<T>, out: &mut BytesMut) {
        value.iter().for_each(|value| value.put(out));
    }

    fn read(reader: &mut Reader) -> Decoded<Option<T>> {
        read_if(reader.remaining() > 0, reader)
    }
}

/// Decodes an optional field that has no presence byte; the caller supplies `is_present`.
pub(super) fn read_if<T: Codec>(is_present: bool, reader: &mut Reader) -> Decoded<Option<T>> {
    is_present.then(|| T::read(reader)).transpose()
}

pub(super) fn put_all<T>(out: &mut BytesMut, items: &[T], mut put: impl FnMut(&mut BytesMut, &T)) {
    put_varint(out, items.len() as u64);
    items.iter().for_each(|item| put(out, item));
}

impl<T: Codec> Codec for Vec<T> {
    fn put(&self, out: &mut BytesMut) {
        put_all(out, self, |out, item| item.put(out));
    }

    fn read(reader: &mut Reader) -> Decoded<Self> {
        reader.list(T::read)
    }
}

impl<T: Codec> Codec for Option<T> {
    fn put(&self, out: &mut BytesMut) {
        out.put_u8(self.is_some().into());
        Trailing::put(self, out);
    }

    fn read(reader: &mut Reader) -> Decoded<Self> {
        match reader.u8()? {
            flag @ (0 | 1) => read_if(flag == 1, reader),
            _ => Err(DecodeError::Invalid("option")),
        }
    }
}

impl<T: Codec> Codec for Box<T> {
    fn put(&self, out: &mut BytesMut) {
        T::put(self, out);
    }

    fn read(reader: &mut Reader) -> Decoded<Self> {
        T::read(reader).map(Box::new)
    }
}

macro_rules! tuple {
    ($($at:tt: $type:ident),*) => {
        impl<$($type: Codec),*> Codec for ($($type),*) {
            fn put(&self, out: &mut BytesMut) {
                $(self.$at.put(out);)*
            }

            fn read(reader: &mut Reader) -> Decoded<Self> {
                Ok(($($type::read(reader)?),*))
            }
        }
    };
}
tuple!(0: A, 1: B);
tuple!(0: A, 1: B, 2: C);
