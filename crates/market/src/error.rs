//! Auction errors.

use core::fmt;

/// An invalid auction call. A failed call leaves the auction unchanged.
#[non_exhaustive]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuctionError {
    /// `temperature_log2` exceeds [`crate::TEMPERATURE_LOG2_MAX`]. Use a temperature in 2^-4 ..= 1.
    TemperatureOutOfRange {
        /// The requested exponent.
        temperature_log2: u8,
    },
    /// The reserve is zero or exceeds [`crate::RESERVE_PPM_MAX`]. Cost price is 1,000,000 ppm.
    ReserveOutOfRange {
        /// The requested reserve in ppm.
        reserve_ppm: u64,
    },
    /// The clearing price rho exceeds [`crate::RESERVE_PPM_MAX`]. Bound the price controller.
    RhoOutOfRange {
        /// The requested price in ppm.
        rho_ppm: u64,
    },
    /// The quality is outside [`crate::QUALITY_PPM_MIN`]`..=`[`crate::QUALITY_PPM_MAX`]. Clamp it
    /// at settlement.
    QualityOutOfRange {
        /// The requested quality in ppm.
        quality_ppm: u64,
    },
    /// The bidder was never added or has been removed. Discard the ID, since it may be reused.
    UnknownBidder {
        /// The index of the id.
        index: u32,
    },
    /// The account is already registered. It has one clock per cell, so use its existing ID.
    AccountPresent {
        /// The account.
        account: u64,
    },
    /// The auction already has [`crate::BIDDERS_MAX`] bidders. Place the account on another cell.
    Full,
    /// The residual exceeds [`crate::RESIDUAL_MAX`], so the saved record is corrupt. Discard it.
    ResidualOutOfRange {
        /// The residual, in 2^-57 units.
        e: u64,
    },
}

impl fmt::Display for AuctionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::TemperatureOutOfRange { temperature_log2 } => {
                write!(f, "temperature 2^-{temperature_log2} is outside 2^-4 ..= 1")
            }
            Self::ReserveOutOfRange { reserve_ppm } => {
                write!(f, "reserve is zero or above 2^54 ppm: {reserve_ppm}")
            }
            Self::RhoOutOfRange { rho_ppm } => {
                write!(f, "clearing price is above 2^54 ppm: {rho_ppm}")
            }
            Self::QualityOutOfRange { quality_ppm } => {
                write!(f, "quality is outside 125000 ..= 8000000 ppm: {quality_ppm}")
            }
            Self::UnknownBidder { index } => write!(f, "no bidder has this id: {index}"),
            Self::AccountPresent { account } => {
                write!(f, "account already has a clock on this cell: {account}")
            }
            Self::Full => write!(f, "auction is full"),
            Self::ResidualOutOfRange { e } => {
                write!(f, "residual is larger than any draw: {e}")
            }
        }
    }
}

impl core::error::Error for AuctionError {}

#[cfg(test)]
mod tests {
    use super::AuctionError;
    use alloc::string::ToString;

    // Every variant has a message that names the offending value.
    #[test]
    fn messages_name_the_value() {
        let cases = [
            (AuctionError::TemperatureOutOfRange { temperature_log2: 77 }, "77"),
            (AuctionError::ReserveOutOfRange { reserve_ppm: 78 }, "78"),
            (AuctionError::RhoOutOfRange { rho_ppm: 79 }, "79"),
            (AuctionError::QualityOutOfRange { quality_ppm: 80 }, "80"),
            (AuctionError::UnknownBidder { index: 81 }, "81"),
            (AuctionError::AccountPresent { account: 82 }, "82"),
            (AuctionError::Full, "full"),
            (AuctionError::ResidualOutOfRange { e: 83 }, "83"),
        ];
        for (error, needle) in cases {
            assert!(error.to_string().contains(needle), "{error:?}");
        }
    }
}
