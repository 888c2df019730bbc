//! `multipleOf` in decimal arithmetic. `boon` divides doubles, and so rejects 19.99 as a multiple of 0.01.
//!
//! Each divisor becomes a format. A format's function gets only the value, so each has a slot in a thread-local table.

use std::cell::RefCell;
use std::error::Error;

use boon::Format;
use serde_json::{Map, Number, Value, json};

pub(super) const PREFIX: &str = "pgoutbox.multipleOf.";

macro_rules! formats {
    ($($slot:literal)*) => {
        [$(Format { name: concat!("pgoutbox.multipleOf.", $slot), func: check::<$slot> }),*]
    };
}

pub(super) const FORMATS: [Format; 16] = formats!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);

thread_local! {
    static ACTIVE: RefCell<Vec<Decimal>> = const { RefCell::new(Vec::new()) };
}

/// The distinct divisors of one schema, by slot.
#[derive(Default)]
pub(super) struct Divisors(Vec<Decimal>);

impl Divisors {
    /// Moves the subschema's `multipleOf` to the end of its `allOf`, as a format. Once all slots are taken, `boon` keeps the keyword.
    pub(super) fn instrument(&mut self, subschema: &mut Map<String, Value>) -> Option<()> {
        let number = subschema.get("multipleOf")?.as_number()?;
        let divisor = Decimal::of(number).filter(|_| number.as_f64() > Some(0.0))?;
        if !self.0.contains(&divisor) {
            self.0.push(divisor);
        }
        let format = FORMATS.get(self.0.iter().position(|it| *it == divisor)?)?;
        let all_of = subschema.entry("allOf").or_insert(json!([])).as_array_mut()?;
        all_of.push(json!({"format": format.name}));
        subschema.remove("multipleOf").map(drop)
    }

    /// Applies to this thread's next validation.
    pub(super) fn activate(&self) {
        ACTIVE.with_borrow_mut(|active| active.clone_from(&self.0));
    }
}

/// The absolute value `digits` × 10^`exponent`, where `digits` has no trailing zero.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Decimal {
    digits: u64,
    exponent: i32,
}

impl Decimal {
    /// An integer is exact. A double keeps 15 significant digits, which parsing cannot have changed.
    fn of(number: &Number) -> Option<Self> {
        let mut it = match number.as_u64().or(number.as_i64().map(i64::unsigned_abs)) {
            Some(digits) => Self { digits, exponent: 0 },
            None => {
                let text = format!("{:.14e}", number.as_f64()?.abs()).replace('.', "");
                let (digits, exponent) = text.split_once('e')?;
                Self { digits: digits.parse().ok()?, exponent: exponent.parse::<i32>().ok()? - 14 }
            }
        };
        while it.digits != 0 && it.digits.is_multiple_of(10) {
            it = Self { digits: it.digits / 10, exponent: it.exponent + 1 };
        }
        Some(it)
    }

    fn is_multiple_of(self, divisor: Self) -> bool {
        let modulus = u128::from(divisor.digits);
        let remainder = (divisor.exponent..self.exponent)
            .fold(u128::from(self.digits) % modulus, |it, _| it * 10 % modulus);
        self.digits == 0 || self.exponent >= divisor.exponent && remainder == 0
    }
}

fn check<const SLOT: usize>(value: &Value) -> Result<(), Box<dyn Error>> {
    let divisor = ACTIVE.with_borrow(|active| active.get(SLOT).copied());
    match value.as_number().and_then(Decimal::of).zip(divisor) {
        Some((number, divisor)) if !number.is_multiple_of(divisor) => Err("".into()),
        _ => Ok(()),
    }
}
