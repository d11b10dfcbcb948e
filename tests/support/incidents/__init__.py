"""Stages the incidents of the runbooks, and reads what operators are told about them."""
