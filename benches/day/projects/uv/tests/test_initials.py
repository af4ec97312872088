from initials import initials


def test_takes_first_letters():
    assert initials("content addressed store") == "CAS"
