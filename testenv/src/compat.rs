//! Deprecated names of renamed types. Each group is re-exported from its original module.

/// The former location of [`crate::TestEnv`].
pub mod rig {
    /// The former name of `TestEnv`.
    #[deprecated(note = "renamed to `TestEnv`")]
    pub type Rig = crate::TestEnv;
}

pub(crate) mod authority {
    /// The former name of `CertificateSpec`.
    #[deprecated(note = "renamed to `CertificateSpec`")]
    pub type Wanted<'a> = crate::authority::CertificateSpec<'a>;
    /// The former name of `Validity`.
    #[deprecated(note = "renamed to `Validity`")]
    pub type Life = crate::authority::Validity;
}

pub(crate) mod browser {
    /// The former name of `Viewport`.
    #[deprecated(note = "renamed to `Viewport`")]
    pub type Look = crate::browser::Viewport;
}

pub(crate) mod consumer {
    /// The former name of `Message`.
    #[deprecated(note = "renamed to `Message`")]
    pub type Parcel = crate::consumer::Message;
}

pub(crate) mod oracle {
    /// The former name of `QuarantineRow`.
    #[deprecated(note = "renamed to `QuarantineRow`")]
    pub type Kept = crate::oracle::QuarantineRow;
    /// The former name of `Violation`.
    #[deprecated(note = "renamed to `Violation`")]
    pub type Offender = crate::oracle::Violation;
    /// The former name of `WalBounds`.
    #[deprecated(note = "renamed to `WalBounds`")]
    pub type Place = crate::oracle::WalBounds;
}
