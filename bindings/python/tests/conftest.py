"""Ensures that the tests import the installed package, not the source tree, and sizes the property tests."""

from hypothesis import settings
from nodes import soak_size

import bizra

# No deadline: an example takes as long as the machine is busy.
settings.register_profile("bizra", max_examples=soak_size(20, 500), deadline=None)
settings.load_profile("bizra")

SOURCES = __file__.rsplit("/tests/", 1)[0]
assert not bizra.__file__.startswith(SOURCES), f"{bizra.__file__} is not an installed package"
