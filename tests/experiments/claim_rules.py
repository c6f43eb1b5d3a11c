"""A stricter reading of claims than `holds`, which is also true if a band contains its limit."""


def is_met(claim):
    """Return whether a claim holds, and is decided if it is about the whole band or the mean."""
    is_strict = "for the whole interval" in claim.expected or "for the mean" in claim.expected
    return claim.verdict == "holds" if is_strict else claim.holds
