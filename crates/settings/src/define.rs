//! The macro that expands the table of settings. The `table` module describes the format of a row.

/// Defines the struct `Settings`, its `Default` implementation, and `TABLE`, which has one `Setting` per row.
macro_rules! define_settings {
    ($(
        $group:ident {$(
            $(#[$attribute:meta])*
            $key:ident: $type:ty {
                summary: $summary:literal,
                $(details: $details:literal,)?
                syntax: $syntax:expr,
                $(range: $range:expr,)?
                $(expected: $expected:expr,)?
                default: $default:expr,
                $(default_help: $default_help:literal, example: $example:literal,)?
            }
        )*}
    )*) => {
        /// The validated settings of a node. Every value is within its documented range, and the values are
        /// consistent with each other.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct Settings {$($(
            #[doc = concat!($summary, ".")]
            $(#[$attribute])*
            pub $key: $type,
        )*)*}

        impl Default for Settings {
            fn default() -> Self {
                Self { $($($key: $default,)*)* }
            }
        }

        static TABLE: &[Setting] = &[$($(
            Setting {
                key: stringify!($key),
                group: SettingGroup::$group,
                value_name: $syntax.value_name,
                summary: $summary,
                details: first!($($details,)? "",),
                expected: first!($($expected,)? "",),
                implicit_default: first!(
                    $(Some(ImplicitDefault { description: $default_help, example: $example }),)? None,
                ),
                parse: |settings, text| {
                    let value = ($syntax.parse)(text, settings);
                    $(let value = in_range(value, $range);)?
                    settings.$key = value?;
                    Some(())
                },
                format: |settings| ($syntax.format)(&settings.$key),
            },
        )*)*];
    };
}

/// Expands to its first argument. `define_settings!` passes an optional entry of a row followed by a
/// fallback, so the fallback applies only if the entry is absent.
macro_rules! first {
    ($first:expr, $($fallback:expr,)?) => {
        $first
    };
}
