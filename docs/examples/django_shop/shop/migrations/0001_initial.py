"""Items and orders."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            "Item",
            [
                ("name", models.CharField(max_length=40, primary_key=True, serialize=False)),
                ("amount", models.PositiveIntegerField()),
            ],
        ),
        migrations.CreateModel(
            "Order",
            [
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("item", models.CharField(max_length=40)),
                ("charge", models.CharField(max_length=40)),
            ],
        ),
    )
