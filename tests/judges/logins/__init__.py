"""Tests of passwords that change."""
