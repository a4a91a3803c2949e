"""Tests of the Flask extension."""
