"""Ensures that the tests import the installed wheel, not the source tree."""

import bizra

SOURCES = __file__.rsplit("/tests/", 1)[0]
assert not bizra.__file__.startswith(SOURCES), f"{bizra.__file__} is not an installed wheel"
