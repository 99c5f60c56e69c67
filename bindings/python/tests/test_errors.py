"""The exception hierarchy and its built-in base classes."""

import copy
import pickle

import pytest

import bizra


@pytest.mark.parametrize(
    ("name", "builtin"),
    [
        ("InvalidInput", ValueError),
        ("GateRejected", RuntimeError),
        ("Unavailable", RuntimeError),
        ("NotFound", LookupError),
        ("Forbidden", PermissionError),
        ("StorageError", OSError),
        ("Timeout", TimeoutError),
        ("InternalError", RuntimeError),
    ],
)
def test_each_exception_subclasses_the_matching_builtin(name, builtin):
    error_class = getattr(bizra, name)
    assert issubclass(error_class, bizra.BizraError)
    assert issubclass(error_class, builtin)
    error = error_class("why", "CODE", {"a": 1})
    assert (str(error), error.code, error.details) == ("why", "CODE", {"a": 1})
    for restored in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert type(restored) is error_class
        assert (str(restored), restored.code, restored.details) == ("why", "CODE", {"a": 1})
    assert error_class("why").code.isupper()
    assert error_class("why").details is None
    assert error_class.__module__ == "bizra"
